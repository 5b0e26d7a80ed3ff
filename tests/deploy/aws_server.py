"""Runs moto, a mock of AWS, and the real aws program in one process: python aws_server.py SPOOL.

The aws program takes a second of CPU time to start, mostly to load EC2's API definition, and a test calls it fifty
times. This server loads the definition once, and prints a line when it is ready. It writes a file to the folder SPOOL
for every instance that is launched or terminated. The ports are fixed, so it needs a network namespace of its own.
"""

import contextlib
import io
import json
import logging
import sys
from pathlib import Path

from fake_cloud import CommandServer

AWS_PORT = 5001
MOTO_PORT = 5000


def record_instance_change(spool: Path, argv: list[str], output: str) -> None:
    if "run-instances" in argv:
        script = next(argument for argument in argv if argument.startswith("file://")).removeprefix("file://")
        (machine,) = json.loads(output)["Instances"]
        launch = {"address": machine["PublicIpAddress"], "script": Path(script).read_text()}
        (spool / machine["InstanceId"]).write_text(json.dumps(launch))
    if "terminate-instances" in argv:
        for argument in argv:
            if argument.startswith("i-"):
                (spool / f"{argument}.ended").touch()


def main(spool: Path) -> None:
    from awscli.clidriver import create_clidriver
    from moto.server import ThreadedMotoServer

    loader = create_clidriver().session.get_component("data_loader")

    def aws(caller: int, name: str, argv: list[str], allows_partial: bool) -> tuple[str, str, int]:
        driver = create_clidriver()
        output = io.StringIO()
        errors = io.StringIO()
        driver.session.register_component("data_loader", loader)
        with contextlib.redirect_stdout(output), contextlib.redirect_stderr(errors):
            try:
                status = driver.main(argv)
            except SystemExit:  # invalid arguments
                status = 2
        if status == 0:
            record_instance_change(spool, argv, output.getvalue())
        return output.getvalue(), errors.getvalue(), status

    logging.getLogger("werkzeug").setLevel(logging.ERROR)  # its request log would mix with the captured stderr of aws
    ThreadedMotoServer("127.0.0.1", MOTO_PORT, verbose=False).start()
    with CommandServer(aws, AWS_PORT) as server:
        print("ready", flush=True)
        server.serve_forever()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
