"""Runs this folder's tests, and a mixed Windows and Linux swarm, with Python for Windows under Wine."""

import contextlib
import os
import shutil
import subprocess
import threading
from collections.abc import Callable, Iterator

import pytest
from own_pictures import draw

from gossip.node.history import Event
from harness.live.paced import PACED
from harness.live.processes import ONE_THREAD, EventTail, GossipProcess, wait_until
from tests.platforms import wine

pytestmark = [
    pytest.mark.soak,
    pytest.mark.xdist_group("wine"),
    pytest.mark.timeout(1800),  # includes installing Python and compiling the Numba kernels
    pytest.mark.skipif(not wine.is_wine_available(), reason=f"needs Wine on x86-64 Linux: {', '.join(wine.PROGRAMS)}"),
]
TIMEOUT_S = 150.0


@pytest.fixture(scope="module")
def windows(tmp_path_factory: pytest.TempPathFactory) -> Iterator[wine.WindowsPython]:
    python = wine.WindowsPython(tmp_path_factory.mktemp("wine"))
    try:
        python.build(["pytest", "pytest-timeout", "pytest-xdist", "hypothesis"])
        python.start()
        yield python
    finally:
        python.stop()
        shutil.rmtree(python.folder, ignore_errors=True)


def start(windows: wine.WindowsPython, *args: str) -> subprocess.Popen[bytes]:
    """Start Python for Windows with these arguments, in C:\\, and copy its output to the test's output.

    Python under Wine needs pipes as its standard streams. The test never waits for the pipes to close, since Wine's
    background processes may inherit them and keep them open.
    """
    environment = os.environ | windows.environment | ONE_THREAD
    pipe = subprocess.PIPE
    process = subprocess.Popen(
        [*windows.command, *args],
        cwd=windows.drive_c,
        env=environment,
        stdin=pipe,
        stdout=pipe,
        stderr=subprocess.STDOUT,
        bufsize=0,
    )

    def copy() -> None:
        for line in process.stdout:
            print(line.decode(errors="replace").rstrip())

    threading.Thread(target=copy, daemon=True).start()
    return process


def run(windows: wine.WindowsPython, *args: str) -> None:
    assert start(windows, *args).wait() == 0, args


def test_platform_tests_pass_under_wine(windows: wine.WindowsPython) -> None:
    args = (r"G:\tests\platforms", r"--ignore=G:\tests\platforms\test_wine.py", "-p", "no:cacheprovider")
    run(windows, "-m", "pytest", *args)


def test_windows_node_joins_linux_and_resumes_after_kill(windows: wine.WindowsPython) -> None:
    """Each node has its own images. The Windows model must learn a class that only the Linux node has."""
    home = windows.drive_c
    draw(home / "first", {"red": 40, "green": 40})
    draw(home / "Mes photos d'été", {"green": 40, "blue": 40}, seed=2)
    run(windows, "-m", "gossip", "warmup")
    pace = {"PACED_STEP_S": "0.1"}  # the founder mostly waits for the Windows node
    local_options = ("--listen", "127.0.0.1:0", "--run-dir")
    with contextlib.ExitStack() as stack:

        def start_linux_command(*args: str, name: str) -> GossipProcess:
            process = GossipProcess(*args, cwd=home, name=name, prefix=PACED, GOSSIP_CACHE=str(home / "cache"), **pace)
            return stack.enter_context(contextlib.closing(process))

        founder = start_linux_command(
            "node", "first", "--classes", "blue", "--time", "5 h", *local_options, "linux", name="linux"
        )
        ticket = founder.wait_for_text("gossip node --join ", TIMEOUT_S)
        folder = home / "côté Windows"
        tail = EventTail(home / "côté Windows")

        def wait_for(name: str, when: Callable[[Event], bool] = lambda event: True) -> Event:
            def poll() -> Event | None:
                tail.read()
                return next((event for event in tail.events if event["event"] == name and when(event)), None)

            return wait_until(poll, TIMEOUT_S, f"{name} on Windows")

        def start_windows_node(*args: str) -> None:
            paced_command = (
                r"G:\analysis\harness\live\paced.py",
                "python",
                "-m",
                "gossip",
                "node",
                *args,
                *local_options,
                folder.name,
            )
            stack.callback(start(windows, *paced_command).kill)

        start_windows_node("--join", ticket, "Mes photos d'été")
        wait_for("status", lambda event: event["step"] > 150 and event["exchanges"] > 10)
        wait_for("checkpoint_saved")
        run(windows, "-c", f"import os; os.kill({wait_for('started')['pid']}, 9)")
        tail.read()
        tail.events.clear()

        start_windows_node()
        assert wait_for("restored")["step"] > 0
        resumed_step = wait_for("status", lambda event: event["members"] == 2 and event["phase"] == "training")["step"]
        wait_for("status", lambda event: event["step"] > resumed_step + 30)
        run(windows, "-m", "gossip", "stop", folder.name, "--patience", "300")
        assert wait_for("finished")["why"] == "stopped by SIGTERM"
        prediction = start_linux_command("predict", folder.name, "first/red/IMG_0.png", "--json", name="predict")
        assert prediction.result(TIMEOUT_S)["class"] == "red"
