"""Tests one swarm across an ssh host, a Slurm cluster, and a machine rented from moto, a mock of AWS."""

import json
from pathlib import Path

import pytest
from cluster import slurm
from datacentre import datacentre
from laboratory import laboratory, poll, preinstall, wait_for_members, write_spec
from namespaces import firewall

from harness.live.processes import is_running

pytestmark = [pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.mark.soak
def test_swarm_spans_an_ssh_host_a_cluster_and_a_cloud(tmp_path: Path) -> None:
    """Three nodes train together: on an ssh host, in a Slurm job, and on a rented machine.

    A firewall lets the cluster's compute machine reach only its login machine, so the job must use the proxy there. The
    rented machine is preempted and replaced. Then `down` deletes the rented machine, and `up` resumes all nodes. In the
    end, all nodes have nearly the same accuracy, and no cloud resource remains.
    """
    with laboratory(tmp_path, 2, spare=4) as lab:
        lab_machine, login = lab.hosts
        compute = lab.spare.pop()
        lab_machine.preinstall()
        preinstall(login.home, f"slurm_{login.ip}")
        allowed_addresses = f"{{ {login.ip}, {compute.ip}, 127.0.0.1 }}"
        firewall(compute, f"ip saddr != {allowed_addresses} drop", f"ip daddr != {allowed_addresses} drop")
        with datacentre(lab) as cloud, slurm(tmp_path / "slurm", login.machine, [compute]) as cluster:
            login.home.joinpath(".bashrc").write_text(f"export SLURM_CONF={cluster.configuration}\n")
            rental = "aws:eu-central-1 type=c7a.large spot hours=2 price=0.04"
            hosts = lab.hostfile(lab_machine.ip, f"slurm:{login.ip} hours=1", rental)
            up = [*lab.up_args(write_spec(tmp_path, 3), hosts), "--yes"]

            def wait_for_all() -> dict[str, int]:
                """Wait until all three nodes train together, and return their steps."""
                (rented,) = cloud.machines.values()
                hosts_by_node = {"n0": lab_machine, "n1": login, "n2": rented}
                wait_for_members(**hosts_by_node)
                return {node: host.last_status(node)["step"] for node, host in hosts_by_node.items()}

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
            assert cloud.instance_count() == 0
            assert cluster.jobs() == [] and not is_running(forwarder) and not record.exists()
            stopped_nodes = lab.nodes()
            assert {node["state"] for node in stopped_nodes.values()} == {"left"}  # including the rented machine's node
            assert "of 3 models" in lab.swarm("collect", str(tmp_path / "collected"))
            assert not [path for path in (tmp_path / "collected").rglob("*") if path.name in ("node.key", "swarm.json")]

            lab.swarm(*up)
            assert all(step >= stopped_nodes[node]["step"] for node, step in wait_for_all().items())
            (rented,) = cloud.machines.values()
            assert rented.events("n2", "restored")
            lab.swarm("stop")

            def final_accuracies() -> list[float] | None:
                hosts_by_node = {"n0": lab_machine, "n1": login, "n2": rented}
                finish_events = [host.events(node, "finished")[-1] for node, host in hosts_by_node.items()]
                return (
                    [event["accuracy"] for event in finish_events]
                    if {event["outcome"] for event in finish_events} == {"finished"}
                    else None
                )

            accuracies = poll(final_accuracies, "the run is over")
            assert min(accuracies) > 0.9 and max(accuracies) - min(accuracies) < 0.01, accuracies
            lab.swarm("down", "--purge")
            assert cloud.instance_count() == 0
            assert "gossip-digits" not in cloud.aws("ec2", "describe-security-groups", "--region", "eu-central-1")
