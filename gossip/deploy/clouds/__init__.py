"""The supported cloud providers. To add one, define a `Cloud` and list it in CLOUDS."""

from gossip.deploy.clouds.aws import AWS
from gossip.deploy.clouds.azure import AZURE
from gossip.deploy.clouds.cloud import Cloud, Gpus, Image, RentedMachine, build_command
from gossip.deploy.clouds.gcp import GCP

__all__ = ["CLOUDS", "Cloud", "Gpus", "Image", "RentedMachine", "build_command"]

CLOUDS = {"gcp": GCP, "aws": AWS, "azure": AZURE}
