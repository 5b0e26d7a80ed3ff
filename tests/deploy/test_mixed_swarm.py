"""Tests one swarm across an ssh host, a Slurm cluster, and a machine rented from moto, a mock of AWS."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from cluster import slurm
from datacentre import datacentre
from laboratory import laboratory, poll, preinstall, wait_for_members, write_spec
from namespaces import firewall
from processes import is_running

pytestmark = [pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(900)]


def test_a_lab_machine_a_cluster_and_a_rented_machine(tmp_path: Path) -> None:
    """The compute node reaches only its login node. The rented machine is preempted and replaced.

    Then `down` deletes it, `up` resumes all nodes, the run ends with one model, and no cloud resource remains.
    """
    with laboratory(tmp_path, 2, spare=4) as lab:
        (lab_machine, login), compute = lab.hosts, lab.spare.pop()
        lab_machine.preinstall()
        preinstall(login.home, f"slurm_{login.ip}")
        near = f"{{ {login.ip}, {compute.ip}, 127.0.0.1 }}"
        firewall(compute, f"ip saddr != {near} drop", f"ip daddr != {near} drop")
        with datacentre(lab) as cloud, slurm(tmp_path / "slurm", login.machine, [compute]) as cluster:
            login.home.joinpath(".bashrc").write_text(f"export SLURM_CONF={cluster.configuration}\n")
            rental = "aws:eu-central-1 type=c7a.large spot hours=2 price=0.04"
            hosts = lab.hostfile(lab_machine.ip, f"slurm:{login.ip} hours=1", rental)
            up = [*lab.up_words(write_spec(tmp_path, 3), hosts), "--yes"]

            def wait_for_all() -> dict[str, int]:
                """Wait until all three nodes train together, and return their steps."""
                (rented,) = cloud.machines.values()
                host_of = {"n0": lab_machine, "n1": login, "n2": rented}
                wait_for_members(**host_of)
                return {node: host.reported(node)["step"] for node, host in host_of.items()}

            assert "0.08 at most" in lab.swarm(*up)
            wait_for_all()
            (record,) = login.home.glob(".gossip/*/*/forwarder.json")
            forwarder = json.loads(record.read_text())["pid"]

            cloud.aws("ec2", "terminate-instances", "--region", "eu-central-1", "--instance-ids", *cloud.machines)
            wait_for_members(n0=lab_machine, n1=login)
            assert lab.nodes(status=1)["n2"]["state"] == "gone"
            assert "1 machine to rent" in lab.swarm(*up)
            wait_for_all()

            lab.swarm("down")
            assert cloud.listed() == 0
            assert cluster.jobs() == [] and not is_running(forwarder) and not record.exists()
            left = lab.nodes()
            assert {node["state"] for node in left.values()} == {"left"}  # the rented one too
            assert "of 3 models" in lab.swarm("collect", str(tmp_path / "got"))
            assert not [path for path in (tmp_path / "got").rglob("*") if path.name in ("node.key", "swarm.json")]

            lab.swarm(*up)
            assert all(step >= left[node]["step"] for node, step in wait_for_all().items())
            (rented,) = cloud.machines.values()
            assert rented.events("n2", "restored")
            lab.swarm("stop")

            def results() -> list[float] | None:
                host_of = {"n0": lab_machine, "n1": login, "n2": rented}
                ends = [host.events(node, "finished")[-1] for node, host in host_of.items()]
                return [end["accuracy"] for end in ends] if {end["outcome"] for end in ends} == {"finished"} else None

            accuracies = poll(results, "the run is over")
            assert min(accuracies) > 0.9 and max(accuracies) - min(accuracies) < 0.01, accuracies
            lab.swarm("down", "--purge")
            assert cloud.listed() == 0
            assert "gossip-digits" not in cloud.aws("ec2", "describe-security-groups", "--region", "eu-central-1")
