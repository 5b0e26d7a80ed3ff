"""Commands for Google Cloud, through `gcloud` (cloud.google.com/sdk/gcloud/reference/compute).

Each machine is created with a run-time limit, after which Google stops it, as it does on preemption
(cloud.google.com/compute/docs/instances/limit-vm-runtime). The limit counts from the latest start, so it is shortened
before a stopped machine is started.
"""

from collections.abc import Iterator
from typing import Any

from gossip.deploy.clouds.cloud import Cloud, Gpus, Image, PreemptionEndpoint, RentedMachine

# Canonical's images for Google's accelerator-optimized machines. Their driver is part of the image.
GPU_IMAGE = Image(
    "ubuntu-os-accelerator-images/ubuntu-accelerator-2404-amd64-with-nvidia-580", "Ubuntu 24.04 with NVIDIA 580"
)
GPUS = (
    *(Gpus(f"g2-standard-{cpus}", "L4", cpus // 12, GPU_IMAGE) for cpus in (24, 48, 96)),
    Gpus("g2-standard-.*", "L4", 1, GPU_IMAGE),
    Gpus("g2-.*", "L4", 0, GPU_IMAGE),
    *(Gpus(f"g4-standard-{cpus}", "RTX PRO 6000", cpus // 48, GPU_IMAGE) for cpus in (48, 96, 192, 384)),
    *(
        Gpus(f"{family}-{count}g(-.*)?", model, count, GPU_IMAGE)
        for family, model in (
            ("a2-[a-z]+", "A100"),
            ("a3-ultragpu", "H200"),
            ("a3-[a-z]+", "H100"),
            ("a4-highgpu", "B200"),
        )
        for count in (1, 2, 4, 8, 16)
    ),
    Gpus("(a[2-9]x?|g[2-9])-.*", "NVIDIA", 0, None),  # newer GPUs, and shares of one; g1-small has none
)


def parse_machines(listing: Any) -> Iterator[RentedMachine]:
    """Yield the machines in the JSON output of `gcloud compute instances list`."""
    for instance in listing:
        configs = [
            config
            for interface in instance.get("networkInterfaces", ())
            for config in interface.get("accessConfigs", ())
        ]
        address = next((config["natIP"] for config in configs if config.get("natIP")), "")
        zone = instance["zone"].rpartition("/")[2]
        yield RentedMachine(
            instance["name"],
            instance["name"],
            zone,
            address,
            instance["status"] in ("PROVISIONING", "STAGING", "RUNNING"),
        )


GCP = Cloud(
    title="Google Cloud",
    cli="gcloud",
    install_url="cloud.google.com/sdk",
    place_term="zone",
    place_pattern=r"[a-z]+-[a-z]+[0-9]+-[a-z0-9]*[a-z]",
    example_place="europe-west4-a",
    example_type="e2-standard-4",
    image="debian-cloud/debian-12",
    arm_image="debian-cloud/debian-12-arm64",
    arm_types=r"(t2a|c4a|n4a)-",
    gpus=GPUS,
    other_accelerator_types=r"(ct[0-9]|tpu)",
    spot_only_types=r"a3-highgpu-[124]g|a3-ultragpu-|a4-",
    reserved_types=r"a4x-",
    show_account="config get-value core/project --format=json",
    switch_account_hint="gcloud config set project {account}",
    setup=(
        "compute firewall-rules create {swarm}-ssh --allow=tcp:22 --target-tags={swarm} --quiet",
        "compute firewall-rules create {swarm} --allow=tcp:{ports} --target-tags={swarm} --quiet",
    ),
    create="compute instances create {name} --zone={place} --machine-type={type} --image-project={image_project} "
    "--image-family={image_name} --labels=gossip={swarm} --tags={swarm} --metadata-from-file=startup-script={boot} "
    "--no-service-account --no-scopes --max-run-duration={seconds}s --instance-termination-action=STOP --quiet",
    spot="--provisioning-model=SPOT",
    disk="--boot-disk-size={disk_gb}GB",
    gpu_options="--maintenance-policy=TERMINATE",  # Google cannot move a running machine that has GPUs
    list="compute instances list --zones={place} --filter=labels.gossip={swarm} --format=json --quiet",
    partial_listing_warning=r"Some requests did not succeed",
    parse_machines=parse_machines,
    start="compute instances start {ids} --zone={place} --quiet",
    stop="compute instances stop {ids} --zone={place} --discard-local-ssd=true --quiet",
    limit_run_time="compute instances set-scheduling {name} --zone={place} --max-run-duration={seconds}s "
    "--instance-termination-action=STOP --quiet",
    scratch_disk_types=r"a2-ultragpu|a[34]x?-|z3-|.*lssd",
    scratch_disk_options="--discard-local-ssds-at-termination-timestamp=true",  # Google refuses it for other types
    stopped_price=lambda disk_gb: 0.10 * (disk_gb or 10),  # a balanced disk; a standard one costs 0.04
    delete="compute instances delete {ids} --zone={place} --delete-disks=all --quiet",
    teardown=("compute firewall-rules delete {swarm}-ssh --quiet", "compute firewall-rules delete {swarm} --quiet"),
    already_exists_error=r"already exists",
    not_found_error=r"/(instances|firewalls)/\S+' was not found",
    errors=(
        (r"gcloud auth login|Reauthentication|invalid_grant", "login", "you are not logged in: gcloud auth login"),
        (r"RESOURCE_POOL_EXHAUSTED|not have enough resources", "sold out", "{type} is sold out in {place} now"),
        (r"is not ready", "not startable", "the machine is still stopping"),
        (r"[Qq]uota", "quota", "your quota is used up ({detail}); raise it, or rent fewer machines"),
        (r"[Mm]achine.?[Tt]ype", "no such type", "{place} has no {type}: gcloud compute machine-types list"),
        (r"\[project\]|core/project", "no project", "no project is chosen: gcloud config set project ID"),
        (
            r"permission|PERMISSION_DENIED|SERVICE_DISABLED",
            "no rights",
            "your account is not allowed to do that ({detail})",
        ),
    ),
    preemption_notice=PreemptionEndpoint(
        "http://metadata.google.internal/computeMetadata/v1/instance/preempted", "TRUE", ("Metadata-Flavor", "Google")
    ),
    powers_off=False,
    expiry_note="each machine is stopped when its hours= limit expires",
)
