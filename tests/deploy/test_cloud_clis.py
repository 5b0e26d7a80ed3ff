"""Tests that the real az and gcloud tools accept our commands. They run without a login or a network."""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from gossip.deploy.clouds import azure, gcp
from gossip.deploy.clouds.cloud import Cloud, build_command

pytestmark = [pytest.mark.root, pytest.mark.slow]
CLIS = {"az": "azure-cli from PyPI", "gcloud": "google-cloud-sdk from conda-forge"}
MACHINE = "/subscriptions/0/resourceGroups/g/providers/Microsoft.Compute/virtualMachines/m"


def distinct_commands(cloud: Cloud) -> list[str]:
    """Return the cloud's command templates, omitting templates that differ from another only in option values."""
    shutdown_commands = [cloud.schedule_shutdown, cloud.delete_by_name] if cloud.schedule_shutdown else []
    commands = (
        *cloud.setup,
        f"{cloud.create} {cloud.disk} {cloud.gpu_options} {cloud.spot} {cloud.scratch_disk_options}",
        *shutdown_commands,
        cloud.list,
        cloud.start,
        cloud.stop,
        f"{cloud.limit_run_time} {cloud.scratch_disk_options}",
        cloud.delete,
        *cloud.teardown,
    )
    return list({(*command.split()[:3], *re.findall(r"--[a-z-]+", command)): command for command in commands}.values())


@pytest.mark.soak
@pytest.mark.parametrize(
    ("cloud", "command"),
    [(cloud, command) for cloud in (azure.AZURE, gcp.GCP) for command in distinct_commands(cloud)],
    ids=lambda value: " ".join(value.split()[:4]) if isinstance(value, str) else value.cli,
)
def test_cloud_cli_accepts_the_command_syntax(cloud: Cloud, command: str, tmp_path: Path) -> None:
    """The tools check their arguments before the login, so a login error means that the arguments are valid."""
    cli = shutil.which(cloud.cli)
    if cli is None:
        pytest.skip(f"needs {cloud.cli}: {CLIS[cloud.cli]}")
    (tmp_path / "boot").write_text("#!/bin/sh\n")
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", tmp_path / "key"], check=True)
    project, _, image = cloud.image.partition("/")
    values = {
        "swarm": "gossip-x", "name": "gossip-x-1", "place": cloud.example_place, "type": cloud.example_type,
        "image": cloud.image, "image_project": project, "image_name": image,
        "ports": "7700-7763", "end": "2315", "seconds": "3600", "disk_gb": "200",
        "public_key": str(tmp_path / "key.pub"), "boot": str(tmp_path / "boot"),
    }  # fmt: skip
    settings = {
        "AZURE_CONFIG_DIR": str(tmp_path / "az"), "AZURE_CORE_COLLECT_TELEMETRY": "0",
        "CLOUDSDK_CONFIG": str(tmp_path / "gcloud"), "CLOUDSDK_CORE_DISABLE_USAGE_REPORTING": "1",
        "CLOUDSDK_CORE_PROJECT": "some-project", "CLOUDSDK_CORE_CHECK_GCE_METADATA": "false",
    }  # fmt: skip
    argv = ["unshare", "--net", cli, *build_command(cloud, command, values, [MACHINE])[1:]]
    result = subprocess.run(argv, capture_output=True, text=True, check=False, env=os.environ | settings)
    assert "az login" in result.stderr or "gcloud auth login" in result.stderr, result.stderr


# Serves a mock Compute API on loopback, lists its machines through the real gcloud, and prints the result.
LIST_MACHINES_SCRIPT = """
import json, os, subprocess, sys, threading
from http.server import BaseHTTPRequestHandler, HTTPServer

subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
status, answer = int(sys.argv[1]), sys.argv[2].encode()

class Compute(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(answer)))
        self.end_headers()
        self.wfile.write(answer)

    def log_message(self, *_):
        pass

server = HTTPServer(("127.0.0.1", 0), Compute)
threading.Thread(target=server.serve_forever, daemon=True).start()
os.environ["CLOUDSDK_API_ENDPOINT_OVERRIDES_COMPUTE"] = f"http://127.0.0.1:{server.server_port}/compute/v1/"

from gossip.deploy.clouds import CLOUDS
from gossip.deploy.rented.cloud_cli import list_machines
from gossip.deploy.ssh.failures import HostError

try:
    print(len(list_machines(CLOUDS["gcp"], {"place": "europe-west4-a", "swarm": "gossip-x", "type": "x"})), "machines")
except HostError as error:
    print(error)
"""


@pytest.mark.soak
@pytest.mark.parametrize(
    ("status", "message", "expected"),
    [
        (200, "", "0 machines"),
        (
            403,
            "Required 'compute.instances.list' permission for 'projects/p'",
            "your account is not allowed to do that",
        ),
        (503, "The zone is unavailable", "The zone is unavailable"),
    ],
)
def test_incomplete_gcloud_listing_is_an_error(status: int, message: str, expected: str, tmp_path: Path) -> None:
    """By default, gcloud reports a failed listing as an empty list with exit status 0."""
    if shutil.which("gcloud") is None:
        pytest.skip(f"needs gcloud: {CLIS['gcloud']}")
    answer = {"error": {"code": status, "message": message}} if message else {"items": []}
    settings = {
        "CLOUDSDK_CONFIG": str(tmp_path), "CLOUDSDK_CORE_PROJECT": "p", "CLOUDSDK_AUTH_DISABLE_CREDENTIALS": "true",
        "CLOUDSDK_CORE_DISABLE_USAGE_REPORTING": "true", "CLOUDSDK_CORE_CHECK_GCE_METADATA": "false",
    }  # fmt: skip
    argv = ["unshare", "--net", sys.executable, "-c", LIST_MACHINES_SCRIPT, str(status), json.dumps(answer)]
    result = subprocess.run(argv, capture_output=True, text=True, check=False, env=os.environ | settings)
    assert expected in result.stdout, result.stdout + result.stderr
