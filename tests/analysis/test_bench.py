"""Tests that the scripts of analysis/ start, print the expected JSON keys, and explain a missing PyTorch."""

import importlib.util
import json
import subprocess
import sys
from pathlib import Path

import pytest

from harness.listing import bench_scripts

BENCH = Path(__file__).parents[2] / "analysis" / "bench"
SOURCES = {path: path.read_text(encoding="utf-8") for path in sorted(BENCH.parent.rglob("*.py"))}
# Runs each given script with --help. The scripts share the slow imports of installed packages, but each one has to find
# the modules of analysis/ by itself.
PRINT_HELP_SCRIPT = """
import os, runpy, sys
analysis, *scripts = sys.argv[1:]
path = sys.path[1:]
for script in scripts:
    sys.argv, sys.path[:] = [script, "--help"], [os.path.dirname(script), *path]
    try:
        runpy.run_path(script, None, "__main__")
    except SystemExit as end:
        if end.code:
            raise
    else:
        sys.exit(f"{script} did not exit after --help")
    for name, module in list(sys.modules.items()):
        if name.partition(".")[0] not in ("torch", "transformers"):  # their modules import more when they are inspected
            if (getattr(module, "__file__", None) or "").startswith(analysis):
                del sys.modules[name]
sys.stdout.flush()
os._exit(0)  # an orderly exit would take a second to unload PyTorch
"""
TRAINER_BENCHMARK_KEYS = {
    "model",
    "batch",
    "threads",
    "ratio",
    "samples_per_s",
    "gflops",
    "peak_gflops",
    "gradient_error",
}


@pytest.mark.soak
def test_missing_pytorch_prints_an_install_hint() -> None:
    """PyTorch is optional, so many users will not have it."""
    script = str(BENCH / "trainer.py")
    code = f"import runpy, sys; sys.modules['torch'] = None; runpy.run_path({script!r}, None, '__main__')"
    result = subprocess.run([sys.executable, "-c", code], cwd=BENCH, capture_output=True, text=True, check=False)
    assert result.returncode == 2
    assert result.stdout == ""
    assert result.stderr.splitlines() == ["this compares with PyTorch, which is not installed: pip install torch"]


@pytest.mark.slow
def test_every_script_prints_help_from_any_folder(tmp_path: Path) -> None:
    """This catches broken imports in scripts that no other test runs."""
    scripts = [path for path, source in SOURCES.items() if "ArgumentParser(" in source and "__main__" in source]
    assert set(scripts) > set(bench_scripts())
    if importlib.util.find_spec("torch") is None:
        pytest.skip("many scripts need PyTorch")
    args = [sys.executable, "-c", PRINT_HELP_SCRIPT, BENCH.parent, *scripts]
    result = subprocess.run(args, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    assert all(f"usage: {script.name} " in result.stdout.lower() for script in scripts)


@pytest.mark.soak
def test_trainer_benchmark_checks_the_gradient_and_reports_all_keys() -> None:
    """The speed ratio is not checked, because it is meaningful only on an idle machine."""
    pytest.importorskip("torch")
    args = ["--json", "--quick", "--models", "mlp", "--batches", "32"]
    result = subprocess.run([sys.executable, BENCH / "trainer.py", *args], capture_output=True, text=True, check=True)
    (row,) = json.loads(result.stdout)["rows"]
    assert row.keys() >= TRAINER_BENCHMARK_KEYS
    assert (row["model"], row["batch"], row["threads"]) == ("mlp", 32, 1)
    assert row["gradient_error"] < 1e-5 and row["ratio"] > 0


@pytest.mark.posix("the peak memory")
def test_peak_memory_excludes_the_parent_process() -> None:
    ballast = b"x" * 60_000_000
    peak_mb = subprocess.check_output(
        [sys.executable, "-c", "from harness import usage; print(usage.peak_mb())"], cwd=BENCH.parent
    )
    assert 1 < float(peak_mb) < len(ballast) / 1e6
