"""Commands for Microsoft Azure, through `az` (learn.microsoft.com/cli/azure: vm, network nsg, group).

All resources are in one resource group, which is deleted as a whole. A machine that powers itself off is still billed,
whereas Azure's auto-shutdown stops all charges except those for the disk and address. Auto-shutdown is set as a time of
day, so a machine can be rented for at most 23 hours. It recurs daily, so it is moved before a stopped machine is
started.
"""

from collections.abc import Iterator
from datetime import datetime
from typing import Any

from gossip.deploy.clouds.cloud import Cloud, Gpus, Image, PreemptionEndpoint, RentedMachine

# Microsoft's HPC images (github.com/Azure/azhpc-images). Their driver runs neither the V100 nor the NV sizes.
GPU_IMAGE = Image("microsoft-dsvm:ubuntu-hpc:2404:latest", "Ubuntu-HPC 24.04")
OTHER_ACCELERATOR_TYPES = r"Standard_(NP|NG|NM|NV[0-9]+ah?s_v4|.*_(MI[0-9]+X|V710)_)"
GPUS = (
    Gpus("Standard_NC64as_T4_v3", "T4", 4, GPU_IMAGE),
    Gpus("Standard_NC[0-9]+as_T4_v3", "T4", 1, GPU_IMAGE),
    *(Gpus(f"Standard_NC{cpus}ads_A100_v4", "A100", cpus // 24, GPU_IMAGE) for cpus in (24, 48, 96)),
    *(Gpus(f"Standard_NC{cpus}adi?s_H100_v5", "H100", cpus // 40, GPU_IMAGE) for cpus in (40, 80)),
    Gpus("Standard_ND96(asr|amsr_A100)_v4", "A100", 8, GPU_IMAGE),
    Gpus("Standard_ND96isr?_H100_v5", "H100", 8, GPU_IMAGE),
    Gpus("Standard_ND96isr_H200_v5", "H200", 8, GPU_IMAGE),
    Gpus(f"(?!{OTHER_ACCELERATOR_TYPES})Standard_N[CDV].*", "NVIDIA", 0, None),
)


def parse_machines(listing: Any) -> Iterator[RentedMachine]:
    """Yield the machines in the JSON output of `az vm list`."""
    for vm in listing:
        is_being_deleted = vm["provisioningState"] == "Deleting"
        is_running = vm.get("powerState") in ("VM running", "VM starting", None) and not is_being_deleted
        address = (vm.get("publicIps") or "").partition(",")[0]
        time_created = vm.get("timeCreated")  # missing in old versions of az
        created_at = datetime.fromisoformat(time_created).timestamp() if time_created else None
        yield RentedMachine(vm["name"], vm["id"], vm["location"], address, is_running, created_at, is_being_deleted)


def stopped_price(disk_gb: int) -> float:
    """Return the monthly price of a premium disk, whose size is rounded up to a power of two, and a static address."""
    return 0.155 * (1 << ((disk_gb or 30) - 1).bit_length()) + 3.65


CREATE_FIREWALL_RULE = "network nsg rule create --resource-group {swarm} --nsg-name {place} --protocol Tcp "
SCHEDULE_SHUTDOWN = "vm auto-shutdown --resource-group {swarm} --name {name} --location {place} --time {end}"
AZURE = Cloud(
    title="Microsoft Azure",
    cli="az",
    install_url="learn.microsoft.com/cli/azure",
    place_term="location",
    place_pattern=r"[a-z][a-z0-9]{1,40}",
    example_place="westeurope",
    example_type="Standard_D4as_v5",
    hours_max=23.0,
    show_account="account show --query id --output json",
    switch_account_hint="az account set --subscription {account}",
    image="Debian:debian-12:12-gen2:latest",
    arm_image="Debian:debian-12:12-arm64:latest",
    arm_types=r"Standard_[A-Z]+[0-9]+p",
    gpus=GPUS,
    other_accelerator_types=OTHER_ACCELERATOR_TYPES,
    setup=(
        "group create --name {swarm} --location {place} --tags gossip={swarm}",
        "network nsg create --resource-group {swarm} --name {place} --location {place}",
        CREATE_FIREWALL_RULE + "--name ssh --priority 900 --destination-port-ranges 22",
        CREATE_FIREWALL_RULE + "--name nodes --priority 910 --destination-port-ranges {ports}",
    ),
    create="vm create --resource-group {swarm} --name {name} --location {place} --size {type} --image {image} "
    "--admin-username azureuser --ssh-key-values {public_key} --custom-data {boot} --nsg {place} "
    "--public-ip-sku Standard --os-disk-delete-option Delete --nic-delete-option Delete --tags gossip={swarm}",
    spot="--priority Spot --eviction-policy Deallocate --max-price -1",
    disk="--os-disk-size-gb {disk_gb}",
    gpu_options="--security-type Standard",  # without Secure Boot, which would refuse an unsigned driver
    schedule_shutdown=SCHEDULE_SHUTDOWN,
    delete_by_name="vm delete --resource-group {swarm} --name {name} --yes",
    list="vm list --resource-group {swarm} --show-details --output json",
    parse_machines=parse_machines,
    start="vm start --ids {ids}",
    stop="vm deallocate --ids {ids}",
    limit_run_time=SCHEDULE_SHUTDOWN,
    stopped_price=stopped_price,
    delete="vm delete --ids {ids} --yes",
    teardown=("group delete --name {swarm} --yes",),
    already_exists_error=r"already exists|PropertyChangeNotAllowed",
    not_found_error=r"ResourceGroupNotFound",
    errors=(
        (r"az login|AADSTS", "login", "you are not logged in: az login"),
        (r"[sS]ecurityType", "old program", "this az cannot switch off Secure Boot for a GPU's driver: az upgrade"),
        (r"SkuNotAvailable|AllocationFailed", "sold out", "{type} is not available in {place} now"),
        (r"[Qq]uota", "quota", "your quota is used up ({detail}); raise it, or rent fewer machines"),
        (r"vmSize|VM size", "no such type", "{place} has no {type}: az vm list-sizes --location {place}"),
        (r"AuthorizationFailed", "no rights", "your account is not allowed to do that ({detail})"),
    ),
    preemption_notice=PreemptionEndpoint(
        "http://169.254.169.254/metadata/scheduledevents?api-version=2020-07-01",
        r'"EventType": *"(Preempt|Terminate)"',
        ("Metadata", "true"),
    ),
    powers_off=False,
    expiry_note="each machine is stopped when its hours= limit expires",
)
