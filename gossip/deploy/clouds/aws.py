"""Commands for Amazon EC2, through `aws` (docs.aws.amazon.com/cli/latest/reference/ec2). Needs a default VPC.

A spot machine can only be stopped if its request is persistent. Such a request replaces a terminated machine, so it
must be cancelled first. A machine that Amazon has stopped for lack of capacity can only be started by Amazon.
"""

import json
from collections.abc import Callable, Iterator
from typing import Any

from gossip.deploy.clouds.cloud import Cloud, Gpus, Image, PreemptionEndpoint, RentedMachine

SSM_PREFIX = "resolve:ssm:"  # an image name with this prefix is a parameter that holds the id of the newest image
DEBIAN = SSM_PREFIX + "/aws/service/debian/release/12/latest/"
# The Deep Learning Base AMIs (docs.aws.amazon.com/dlami). Their driver is the open one, which needs a T4 or newer.
DEEP_LEARNING = SSM_PREFIX + "/aws/service/deeplearning/ami/{}/base-oss-nvidia-driver-gpu-ubuntu-24.04/latest/ami-id"
GPU_IMAGE = Image(DEEP_LEARNING.format("x86_64"), "Deep Learning Base AMI, Ubuntu 24.04")
ARM_GPU_IMAGE = Image(DEEP_LEARNING.format("arm64"), GPU_IMAGE.title)
GPUS = (
    Gpus(r"g4dn\.metal", "T4", 8, GPU_IMAGE),
    Gpus(r"g4dn\.12xlarge", "T4", 4, GPU_IMAGE),
    Gpus(r"g4dn\..*", "T4", 1, GPU_IMAGE),
    Gpus(r"g5g\.(16xlarge|metal)", "T4G", 2, ARM_GPU_IMAGE),
    Gpus(r"g5g\..*", "T4G", 1, ARM_GPU_IMAGE),
    *(
        Gpus(rf"{family}\.({sizes})", model, count, GPU_IMAGE)
        for family, model, count_of_12xlarge in (
            ("g5", "A10G", 4),
            ("gr?6", "L4", 4),
            ("g6e", "L40S", 4),
            ("g7", "RTX PRO 4500", 2),
            ("g7e", "RTX PRO 6000", 2),
        )
        for sizes, count in (("48xlarge|metal", 8), ("24xlarge", 4), ("12xlarge", count_of_12xlarge), (".*", 1))
    ),
    Gpus(r"p4de?\.24xlarge", "A100", 8, GPU_IMAGE),
    Gpus(r"p5\.4xlarge", "H100", 1, GPU_IMAGE),
    Gpus(r"p5\.48xlarge", "H100", 8, GPU_IMAGE),
    Gpus(r"p5en?\.48xlarge", "H200", 8, GPU_IMAGE),
    Gpus(r"p6-b200\.48xlarge", "B200", 8, GPU_IMAGE),
    Gpus(r"p6-b300\.48xlarge", "B300", 8, GPU_IMAGE),
    Gpus(r"p6e-gb200\..*", "GB200", 0, ARM_GPU_IMAGE),
    Gpus(r"(?!g4ad)(gr?|p)[0-9].*", "NVIDIA", 0, None),  # older and newer GPUs, and shares of one
)


def find_root_device(image: str, ask: Callable[[str], Any]) -> str:
    """Return the device name of an image's boot disk. A size given for any other name would add a second disk."""
    if image.startswith(DEBIAN):
        return "/dev/xvda"
    if image in (GPU_IMAGE.name, ARM_GPU_IMAGE.name):
        return "/dev/sda1"
    query = "--region {place} --output json --query"
    if image.startswith(SSM_PREFIX):
        image = ask(f"ssm get-parameter --name {image.removeprefix(SSM_PREFIX)} {query} Parameter.Value")
    return str(ask(f"ec2 describe-images --image-ids {image} {query} Images[0].RootDeviceName") or "")


def parse_machines(listing: Any) -> Iterator[RentedMachine]:
    """Yield the machines in the JSON output of `aws ec2 describe-instances`."""
    for instance in (instance for group in listing["Reservations"] for instance in group["Instances"]):
        name = next((tag["Value"] for tag in instance.get("Tags", ()) if tag["Key"] == "Name"), instance["InstanceId"])
        is_running = instance["State"]["Name"] in ("pending", "running")
        region = instance["Placement"]["AvailabilityZone"][:-1]
        yield RentedMachine(
            name,
            instance["InstanceId"],
            region,
            instance.get("PublicIpAddress") or "",
            is_running,
            is_being_deleted=instance["State"]["Name"] == "shutting-down",
            request_id=instance.get("SpotInstanceRequestId") or "",
        )


def parse_price(response: Any) -> float:
    """Return the on-demand price in US dollars per hour, which is also the default cap on the spot price."""
    terms = json.loads(response["PriceList"][0])["terms"]["OnDemand"].values()
    return max(
        float(dimension["pricePerUnit"]["USD"]) for term in terms for dimension in term["priceDimensions"].values()
    )


OPEN_PORT_COMMAND = (
    "ec2 authorize-security-group-ingress --region {place} --group-name {swarm} --protocol tcp --cidr 0.0.0.0/0 "
)
AWS = Cloud(
    title="Amazon EC2",
    cli="aws",
    install_url="docs.aws.amazon.com/cli",
    place_term="region",
    place_pattern=r"[a-z]{2}(-[a-z]+)+-[0-9]+",
    example_place="eu-central-1",
    example_type="c7a.xlarge",
    show_account="sts get-caller-identity --region {place} --query Account --output json",
    switch_account_hint="log in to {account}, for example with AWS_PROFILE",
    # The tags continue the list with which `create` ends.
    spot="ResourceType=spot-instances-request,Tags=[{{Key=gossip,Value={swarm}}}] --instance-market-options "
    "MarketType=spot,SpotOptions={{SpotInstanceType=persistent,InstanceInterruptionBehavior=stop}}",
    image=DEBIAN + "amd64",
    arm_image=DEBIAN + "arm64",
    arm_types=r"(a1|[a-z]+[0-9]+g[a-z]*)\.",
    gpus=GPUS,
    other_accelerator_types=r"(g4ad|inf[0-9]|trn[0-9]|dl[0-9]|f[0-9]|vt[0-9])",
    setup=(
        "ec2 create-security-group --region {place} --group-name {swarm} --description gossip",
        OPEN_PORT_COMMAND + "--port 22",
        OPEN_PORT_COMMAND + "--port {ports}",
    ),
    create="ec2 run-instances --region {place} --instance-type {type} --image-id {image} --security-groups {swarm} "
    "--user-data file://{boot} --instance-initiated-shutdown-behavior stop "
    "--tag-specifications ResourceType=instance,Tags=[{{Key=gossip,Value={swarm}}},{{Key=Name,Value={name}}}]",
    disk="--block-device-mappings "
    "DeviceName={root_device},Ebs={{VolumeSize={disk_gb},VolumeType=gp3,DeleteOnTermination=true}}",
    find_root_device=find_root_device,
    list="ec2 describe-instances --region {place} --output json --filters Name=tag:gossip,Values={swarm} "
    "Name=instance-state-name,Values=pending,running,shutting-down,stopping,stopped",
    parse_machines=parse_machines,
    start="ec2 start-instances --region {place} --instance-ids {ids}",
    stop="ec2 stop-instances --region {place} --instance-ids {ids}",
    stopped_price=lambda disk_gb: 0.08 * (disk_gb or 8),
    list_requests="ec2 describe-spot-instance-requests --region {place} --output json --filters "
    "Name=tag:gossip,Values={swarm} Name=state,Values=open,active,disabled "
    "--query SpotInstanceRequests[].[SpotInstanceRequestId,InstanceId]",
    cancel_requests="ec2 cancel-spot-instance-requests --region {place} --spot-instance-request-ids {ids}",
    delete="ec2 terminate-instances --region {place} --instance-ids {ids}",
    teardown=("ec2 delete-security-group --region {place} --group-name {swarm}",),
    price="pricing get-products --region us-east-1 --service-code AmazonEC2 --max-items 1 --output json --filters "
    + " ".join(
        f"Type=TERM_MATCH,Field={field}"
        for field in (
            "instanceType,Value={type}",
            "regionCode,Value={place}",
            "operatingSystem,Value=Linux",
            "preInstalledSw,Value=NA",
            "tenancy,Value=Shared",
            "capacitystatus,Value=Used",
            "marketoption,Value=OnDemand",  # the largest types have a second row, for Capacity Blocks, at a price of 0
        )
    ),
    parse_price=parse_price,
    already_exists_error=r"InvalidGroup\.Duplicate|InvalidPermission\.Duplicate",
    not_found_error=r"Invalid(Group|InstanceID|SpotInstanceRequestID)\.NotFound",
    errors=(
        (r"Expired|SSO|credentials|AuthFailure", "login", "you are not logged in: aws sso login, or aws configure"),
        (r"InsufficientInstanceCapacity|MaxPriceTooLow", "sold out", "{type} is sold out in {place} now"),
        (r"IncorrectInstanceState", "not startable", "the machine is still stopping"),
        (r"IncorrectSpotRequestState", "not startable", "Amazon starts this spot machine once it has capacity again"),
        (r"LimitExceeded|CountExceeded", "quota", "your quota is used up ({detail}); raise it, or rent fewer machines"),
        (r"InstanceType|Unsupported", "no such type", "{place} has no {type}: aws ec2 describe-instance-types"),
        (r"UnauthorizedOperation|AccessDenied", "no rights", "your account is not allowed to do that ({detail})"),
        (r"VPCIdNotSpecified|default VPC", "no network", "this region has no default VPC: aws ec2 create-default-vpc"),
    ),
    preemption_notice=PreemptionEndpoint(
        "http://169.254.169.254/latest/meta-data/spot/instance-action",
        ".",  # matches any response body, because this URL exists only once a preemption is scheduled
        token_url="http://169.254.169.254/latest/api/token",
    ),
    powers_off=True,
    expiry_note="each machine is stopped when its hours= limit expires, or once no node has run on it for an hour",
)
