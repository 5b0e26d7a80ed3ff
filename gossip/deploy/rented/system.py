"""Chooses the image and the disk size of a rented machine."""

import re
from dataclasses import dataclass

from gossip.deploy.clouds import CLOUDS, Image
from gossip.deploy.ssh.rental import Rental

# The clouds' default disks have 8 to 30 GB. On Linux, pip installs PyTorch with several GB of CUDA libraries even if
# there is no GPU, and needs room for the downloads too.
PROGRAM_DISK_GB = 50
GPU_DISK_GB = 200  # images with CUDA take tens of GB, and so do the models and checkpoints that need a GPU


@dataclass(frozen=True, slots=True)
class System:
    """What a machine boots from."""

    image: Image
    disk_gb: int  # 0 keeps the image's own size
    expects_driver: bool  # the image should have a driver for the machine's GPUs
    warning: str  # tells the user that the machine's accelerators will not work; otherwise ""


def choose_system(rental: Rental, runs_program: bool) -> System:
    """Return the system of a machine that runs a user's program, or else the built-in trainer."""
    cloud, gpus = CLOUDS[rental.cloud], rental.gpus
    disk_gb = rental.disk_gb
    if runs_program and not disk_gb:
        disk_gb = GPU_DISK_GB if gpus else PROGRAM_DISK_GB
    if rental.image:
        return System(Image(rental.image, rental.image), disk_gb, runs_program and rental.has_gpus, "")
    if gpus and gpus.image:
        return System(gpus.image, disk_gb or GPU_DISK_GB, True, "")
    debian = Image(cloud.arm_image if re.match(cloud.arm_types, rental.type) else cloud.image, "Debian 12")
    warning = ""
    if gpus or re.match(cloud.other_accelerator_types, rental.type, re.IGNORECASE):
        hardware = "GPUs" if gpus else "accelerators, which are not NVIDIA's"
        warning = f"{rental.type}: gossip knows no image with a driver for its {hardware}; name one with image="
    return System(debian, disk_gb, False, warning)
