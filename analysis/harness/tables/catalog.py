"""Lists the tables of RESULTS.md: their lines, their columns, and how their cells are tuned."""

from functools import partial

from gossip.sim.bad_members import ATTACKS
from harness.tables.benchmark import Benchmark, Case, Column
from harness.tables.derived import accuracy_change, cost_to_target, quality, share_of_pooled_gain, time_to_loss
from harness.tables.rows import Row
from harness.tasks.untidy_tables import TASKS as UNTIDY_TASKS

IID = {"split": "iid"}
NON_IID = {"split": "dirichlet(0.3)"}
EIGHT_NODES = {"nodes": 8, "steps": 400, "rate": 0.1}


def race_score(row: Row) -> float:
    """Return a race's negated seconds, so that higher is better."""
    return -row.figures["seconds"]


def race_limit(best: Row) -> Case:
    """Return the time limit of a race that only has to show whether it is faster than `best`."""
    return {"limit_s": best.figures["seconds"] + 0.5}


def race_to_tune(case: Case) -> Case | None:
    """Return the race whose tuned settings a race with a crash or a cap takes over, or None to tune `case`.

    Local SGD, the best rival, is tuned for `internet` too.
    """
    if "upload" in case:
        return {name: value for name, value in case.items() if name != "upload"}
    if case["scenario"] == "internet" and case["method"] != "local-sgd":
        return case | {"scenario": "uneven"}
    return case | {"scenario": "calm"} if case["scenario"] == "churn" else None


def sooner_then_closer(row: Row) -> float:
    """Rank runs that reach the recipe's loss by their time, and below them all others by how far they miss it."""
    return -100 - row.figures["miss"] if row.figures["miss"] else -row.figures["time"]


def length_to_beat(best: Row) -> Case:
    return {"length_max": best.figures["length"]}


def best_known_settings(case: Case) -> dict[str, float]:
    """Return local SGD's best rate and period with non-IID data, which a search on one seed misses."""
    is_known = case["method"] == "local-sgd" and case["scenario"] in ("uneven", "internet")
    return {"rate": 0.1, "period": 32.0} if is_known else {}


RACE_SCENARIOS = {
    "calm": "Calm",
    "uneven": "Non-IID, one slow host",
    "churn": "One host replaced",
    "internet": "Both, and 30 ms delay",
}
RACE_METHODS: dict[str, Case] = {  # each with the settings from which its tuning starts
    "gossip, PyTorch": {"method": "gossip", "rate": 0.1},
    "gossip, built-in trainer": {"method": "built-in", "rate": 0.1},
    "PyTorch local SGD": {"method": "local-sgd", "rate": 0.1, "period": 64},
    "PyTorch DDP, PowerSGD": {"method": "power-sgd", "rate": 0.1, "rank": 1},
    "Flower": {"method": "flower", "rate": 0.1, "period": 128},
    "hivemind": {"method": "hivemind", "rate": 0.1, "period": 128},
}
CAPPED_SCENARIOS = ("calm", "uneven")
RACE_CAPS = ("0.2 mbit/s", "0.4 mbit/s", "0.8 mbit/s", "1.6 mbit/s")
RACE = Benchmark(
    name="race",
    summary="Seconds to a target accuracy on live hosts, beside hivemind, Flower and PyTorch.",
    module="harness.race.runner",
    kind="live",
    tunes=["rate", "period", "rank"],
    integer_settings=["period", "rank"],
    score=race_score,
    early_stop=race_limit,
    tuned_like=race_to_tune,
    known_best=best_known_settings,
    heading="scenario: method",
    lines={
        f"{scenario}: {label}": case | {"scenario": scenario}
        for scenario in RACE_SCENARIOS
        for label, case in RACE_METHODS.items()
    }
    | {
        f"{scenario}: gossip, PyTorch, {cap}": RACE_METHODS["gossip, PyTorch"] | {"scenario": scenario, "upload": cap}
        for scenario in CAPPED_SCENARIOS
        for cap in RACE_CAPS
    },
    columns={
        "seconds": Column({}, partial(cost_to_target, "seconds")),
        "MB": Column({}, partial(cost_to_target, "MB")),
        "longest stall, s": Column({}, "stall", ".2f"),
        "CPU load, %": Column({}, "cpu", ".0f", False),
    },
)
BYTES = Benchmark(
    name="bytes",
    summary="Accuracy against bytes sent on MNIST, beside all-reduce, local SGD, DiLoCo and CHOCO-SGD.",
    module="harness.tasks.bytes_to_accuracy",
    tunes=["rate"],
    heading="method",
    lines={
        "gossip, default settings": EIGHT_NODES | {"method": "gossip"},
        "gossip, capped at 1.2 mbit/s": EIGHT_NODES | {"method": "gossip", "upload": "1.2 mbit/s"},
    }
    | {
        label: EIGHT_NODES | {"method": method}
        for label, method in {
            "gossip, 22 % of the model every 2 steps": "gossip-H2-f0.22",
            "gossip, half of it every 32 steps": "gossip-H32-f0.5",
            "all-reduce, float32": "allreduce",
            **{f"local SGD, 4 bits, H = {h}": f"local-sgd4-H{h}" for h in (4, 16, 64)},
            **{f"DiLoCo, 4 bits, H = {h}": f"diloco4-H{h}" for h in (4, 16, 64)},
            **{f"CHOCO-SGD, signs, H = {h}": f"choco-sign-H{h}" for h in (2, 8, 32)},
            "nothing sent": "none",
        }.items()
    },
    columns={
        "IID, %": Column(IID),
        "IID, MB": Column(IID, "MB", ".1f", False),
        "non-IID, %": Column(NON_IID),
        "non-IID, MB": Column(NON_IID, "MB", ".1f", False),
        "non-IID, seconds": Column(NON_IID, "seconds", ".0f", False),
    },
)
CONDITIONS = Benchmark(
    name="conditions",
    summary="Accuracy with lost messages, replaced nodes, unequal speeds and long delays.",
    module="harness.tasks.bytes_to_accuracy",
    heading="non-IID, learning rate 0.1",
    lines={
        label: EIGHT_NODES | NON_IID | {"method": "gossip"} | changes
        for label, changes in {
            "a tenth of the messages lost": {"loss": 0.1},
            "a fifth of the nodes replaced": {"replaced": 0.2},
            "speeds ten times apart": {"speed_spread": 10},
            "a message takes 16 steps": {"delay_steps": 16},
            "the same at half the learning rate": {"delay_steps": 16, "rate": 0.05},
            "1,600 steps": {"steps": 1600},
            "1,600 steps of 4-bit local SGD, H = 16": {"steps": 1600, "method": "local-sgd4-H16"},
            "1,600 steps of all-reduce": {"steps": 1600, "method": "allreduce"},
        }.items()
    },
    columns={"accuracy, %": Column({}), "MB": Column({}, "MB", ",.1f", False)},
)
RECIPES_WITH_32 = "tuned-small-gpt", "convnet", "large-batch"
RECIPES = Benchmark(
    name="recipes",
    summary="Quality and time of recipes for one machine on 2 to 32 members, beside DDP.",
    module="harness.tasks.recipes.runner",
    heading="recipe, machines",
    lines={
        f"`{recipe}`, {members}": {"recipe": recipe, "members": members} | ({"method": "alone"} if members == 1 else {})
        for recipe in ("gpt", "tuned-gpt", "lora", "small-gpt", *RECIPES_WITH_32)
        for members in (1, 2, 4, 8, 32)
        if members < 32 or recipe in RECIPES_WITH_32
    },
    columns={
        "the recipe": Column({"method": "alone", "members": 1}, quality, "#.4g"),
        "DDP": Column({"method": "all-reduce"}, quality, "#.4g"),
        "gossip": Column({"method": "gossip"}, quality, "#.4g"),
        "its share of the time": Column({"method": "gossip"}, "time", ".2f", False),
        "its MB": Column({"method": "gossip"}, "MB", ".0f", False),
    },
)
ROUND_METHODS = {
    "local SGD": {"method": "local", "rate_factor": 4},
    "DiLoCo": {"method": "diloco", "rate_factor": 2, "horizon": 2},
    "SparseLoCo": {"method": "sparse", "rate_factor": 4, "period": 16},
}
MODES = {"blocking": {"overlaps": False, "wait": 0.25}, "overlapped": {"overlaps": True}}
# Other sizes of swarm and other recipes have only the best rival. Its tuning starts near the best settings for four.
BEST_RIVAL = {"method": "sparse", "overlaps": True, "rate_factor": 8, "period": 2, "bits": 0.125}
TIME_TO_LOSS = Benchmark(
    name="time-to-loss",
    summary="How soon gossip and tuned rivals reach the loss of a recipe on one machine.",
    module="harness.tasks.recipes.time_to_loss",
    heading="method",
    seeds=(51, 52, 53),
    tunes=("rate_factor", "wait", "period", "horizon"),
    integer_settings=("period", "horizon"),
    score=sooner_then_closer,
    early_stop=length_to_beat,
    lines={
        label: {"recipe": "small-gpt", "members": 4} | case
        for label, case in {
            "gossip": {"method": "gossip", "overlaps": True},
            "local SGD, blocking": ROUND_METHODS["local SGD"] | MODES["blocking"] | {"bits": 0.125},
            "local SGD, overlapped": ROUND_METHODS["local SGD"] | MODES["overlapped"],
            **{f"DiLoCo, {mode}": ROUND_METHODS["DiLoCo"] | MODES[mode] | {"bits": 0.125} for mode in MODES},
            "SparseLoCo, blocking": ROUND_METHODS["SparseLoCo"] | MODES["blocking"] | {"bits": 0.125},
            "SparseLoCo, overlapped": ROUND_METHODS["SparseLoCo"] | MODES["overlapped"],
            "DDP": {"method": "all-reduce", "bits": 0, "rate_factor": 2},
            "DDP with AdaScale": {"method": "adascale", "bits": 0, "rate_factor": 1},
            "2 members: gossip": {"method": "gossip", "members": 2, "bits": 0.125},
            "2 members: SparseLoCo, overlapped": BEST_RIVAL | {"members": 2, "first_length": 0.45},
            "2 members: DDP": {"method": "all-reduce", "members": 2, "bits": 0, "rate_factor": 4},
            "8 members: gossip": {"method": "gossip", "members": 8},
            "8 members: SparseLoCo, overlapped": ROUND_METHODS["SparseLoCo"] | MODES["overlapped"] | {"members": 8},
            "8 members: DDP with AdaScale": {"method": "adascale", "members": 8, "bits": 0, "rate_factor": 2},
            "nanoGPT: gossip": {"recipe": "gpt", "method": "gossip", "bits": 0.125},
            "nanoGPT: SparseLoCo, overlapped": BEST_RIVAL | {"recipe": "gpt", "first_length": 0.3},
            "LoRA: gossip": {"recipe": "lora", "method": "gossip", "bits": 0.125},
            "LoRA: SparseLoCo, overlapped": BEST_RIVAL | {"recipe": "lora", "first_length": 0.3},
            "32 members: gossip": {"method": "gossip", "members": 32, "bits": 0},
            "32 members: DDP": {"method": "all-reduce", "members": 32, "bits": 0, "rate_factor": 1},
        }.items()
    },
    columns={
        "0.025 bits": Column({"bits": 0.025}, time_to_loss, ".2f"),
        "0.125 bits": Column({"bits": 0.125}, time_to_loss, ".2f"),
        "1 bit": Column({"bits": 1, "method": "gossip"}, time_to_loss, ".2f"),
        "free link": Column({"bits": 0, "overlaps": None}, time_to_loss, ".2f"),  # None excludes rounds
    },
)
HARD_CONDITIONS = {
    "0.025 bits": "slow-link",
    "0.125 bits": "medium-link",
    "a latecomer": "latecomer",
    "a slow member": "slow-member",
    "churn": "churn",
}
SWARM_SIZES: dict[str, Case] = {f"{members} members": {"members": members} for members in (2, 4, 8)}
RAISED_RATE: dict[str, Case] = {"four times the rate": {"rate_factor": 4}}
# Each group of lines begins with one machine, which the others should match.
HARD_CASES: dict[str, tuple[Case, dict[str, Case]]] = {
    "`small-gpt`": (
        {"recipe": "small-gpt"},
        {label: {"condition": name} for label, name in HARD_CONDITIONS.items()} | RAISED_RATE,
    ),
    "`tuned-small-gpt`": (
        {"recipe": "tuned-small-gpt"},
        {
            "0.125 bits": {"condition": "medium-link"},
            "0.125 bits, streamed": {"condition": "medium-link", "is_streamed": True},
            "0.125 bits, 2 members": {"condition": "medium-link", "members": 2},
        },
    ),
    "`muon-small-gpt`": ({"recipe": "muon-small-gpt"}, {"4 members": {}}),
    "`convnet`": (
        {"recipe": "convnet"},
        {"0.025 bits": {"condition": "slow-link"}, "non-IID": {"condition": "non-iid"}},
    ),
    "`fine-tuning`": ({"recipe": "fine-tuning"}, SWARM_SIZES | RAISED_RATE),
    "`small-gpt`, 70 steps": ({"recipe": "small-gpt", "length": 0.035}, SWARM_SIZES),
    "`small-gpt`, 200 steps": ({"recipe": "small-gpt", "length": 0.1}, SWARM_SIZES),
}
SCALING = Benchmark(
    name="scaling",
    summary="Recipes in hard cases: slow links, latecomers, churn, high rates and short runs.",
    module="harness.tasks.recipes.runner",
    heading="recipe: case",
    lines={
        f"{group}: {label}": {"method": "gossip", "members": 4} | recipe | case
        for group, (recipe, cases) in HARD_CASES.items()
        for label, case in ({"one machine": {"method": "alone", "members": 1}} | cases).items()
    },
    columns={
        "loss or accuracy": Column({}, quality, "#.4g"),
        "share of the time": Column({"method": "gossip"}, "time", ".2f", False),
    },
)
RESNET = Benchmark(
    name="resnet",
    summary="ResNet-20 on CIFAR-10 with eight nodes, beside one node.",
    module="harness.tasks.resnet",
    seeds=(41,),
    heading="run",
    lines={
        "eight nodes, IID, 38 epochs": IID | {"nodes": 8, "samples": 1_900_000},
        "eight nodes, non-IID, 38 epochs": NON_IID | {"nodes": 8, "samples": 1_900_000},
        "one node, 25 epochs": IID | {"nodes": 1, "samples": 1_250_000},
    },
    columns={
        "accuracy, %": Column({}),
        "worst node, %": Column({}, "worst node"),
        "seconds": Column({}, "seconds", ",.0f"),
        "MB": Column({}, "MB", ".0f"),
    },
)
NON_IID_CLASSES = Benchmark(
    name="non-iid",
    summary="Accuracy when members hold different classes, beside pooled data, FedAvg and SCAFFOLD.",
    module="harness.tasks.non_iid.comparison",
    tunes=["rate_factor"],
    heading="accuracy, %",
    lines={
        label: {"trainer": trainer, "data": "cifar10-jpg", "split": split, "norm": norm, "steps": 400, "rate_factor": f}
        for label, trainer, split, norm, f in (
            ("built-in, 3 members", "built-in", "apart", "batch", 2),
            ("built-in, 3, no normalisation", "built-in", "apart", "none", 2),
            ("built-in, 8 members", "built-in", "dirichlet-8", "batch", 2),
            ("built-in, 16 members", "built-in", "dirichlet-16", "batch", 2),
            ("PyTorch, 3 members", "torch-simulated", "apart", "batch", 4),
            ("PyTorch, 8 members", "torch-simulated", "dirichlet-8", "batch", 4),
        )
    },
    columns={
        "pooled data": Column({"method": "pooled"}),
        "gossip": Column({"method": "gossip"}),
        "its MB": Column({"method": "gossip"}, "MB", ".1f", False),
        "FedAvg": Column({"method": "fedavg", "megabytes": 2.5}),
        "SCAFFOLD": Column({"method": "scaffold", "megabytes": 2.5}),
    },
)
RULE = Benchmark(
    name="rule-ablation",
    summary="What each part of the update rule contributes on non-IID data.",
    module="harness.tasks.non_iid.ablation",
    heading="switched off",
    lines={
        **{off: {"off": off} for off in ("nothing", "heterogeneity", "low-rank")},
        **{off: {"off": off, "split": "apart"} for off in ("renormalisation", "annealing", "largest-drift")},
        "momentum": {"off": "momentum", "optimizer": "sgd"},
        **{off: {"off": off, "optimizer": "adamw"} for off in ("second-moments", "adam-rate")},
        "spread": {"off": "spread"} | IID,
    },
    columns={
        title: column
        for name, optimizer, split in (("SGD", "sgd", "apart"), ("AdamW", "adamw", "apart"), ("IID", "sgd", "iid"))
        for case in [{"optimizer": optimizer, "split": split, "delay": 0}]
        for title, column in (
            (name, Column(case, accuracy_change, "+z.1f")),
            (f"{name}, MB", Column(case, "MB", ".1f", False)),
        )
    },
)
ATTACKED = Benchmark(
    name="attacks",
    summary="The accuracy of honest members under each attack.",
    module="harness.tasks.attacks",
    heading="accuracy, %",
    lines={name: {"attack": name, "nodes": 10, "bad": 2} for name in ("none", *ATTACKS) if name != "donor"},
    columns={
        "IID": Column(IID),
        "non-IID": Column(NON_IID),
        "own data, nothing shared": Column(NON_IID | {"own": 0.0}),
        "marked samples misread": Column(NON_IID | {"attack": "backdoor"}, "backdoor", ".0f"),
    },
)
LOOP_TASKS = {
    f"{data_name}, {optimizer_name}": {"data": data, "optimizer": optimizer}
    for data_name, data in (("MNIST", "mnist"), ("CIFAR-10", "cifar10-jpg"))
    for optimizer_name, optimizer in (("SGD", "sgd"), ("AdamW", "adamw"))
}
FAULTS = Benchmark(
    name="faults",
    summary="What one misconfigured PyTorch member costs the others.",
    module="harness.tasks.faults",
    heading="the faulty member",
    lines={
        "is absent": {"fault": "absent"},
        "has 100 times the learning rate": {"fault": "rate"},
        "the same, streamed": {"fault": "rate", "streamed": True},
        "the same, without the defence": {"fault": "rate", "undefended": True},
        "has inputs from 0 to 255": {"fault": "raw"},
        "loads random weights at 90 %": {"fault": "reset"},
        "starts the swarm, with 100 times the rate": {"fault": "rate", "condition": "first"},
        "starts it, with inputs from 0 to 255": {"fault": "raw", "condition": "first"},
        "has 100 times the rate, and at first one peer": {"fault": "rate", "condition": "second"},
        "is absent; 1,200 steps": {"fault": "absent", "steps": 1200, "data": "mnist"},
        "has 100 times the rate; 1,200 steps": {"fault": "rate", "steps": 1200, "data": "mnist"},
    },
    columns={title: Column(task) for title, task in LOOP_TASKS.items()},
)
HEALTHY = Benchmark(
    name="healthy",
    summary="What the defence costs when members are unusual, but healthy.",
    module="harness.tasks.faults",
    heading="the third member",
    lines={
        f"{label}; {task}": LOOP_TASKS[task] | case
        for label, case in {
            "is like the others": {},
            "alone has two classes": {"split": "lone"},
            "the same, and joins late": {"split": "lone", "condition": "late"},
            "is ten times faster": {"condition": "fast"},
            "is ten times slower": {"condition": "slow"},
            "has a slow link, as all do": {"condition": "link"},
        }.items()
        for task in ("MNIST, SGD", "MNIST, AdamW", "CIFAR-10, AdamW")
    },
    columns={
        "accuracy, %": Column({}),
        "without the defence": Column({"undefended": True}),
        "members warned": Column({}, "warned", ".0f"),
    },
)
SCALE = Benchmark(
    name="scale",
    summary="Control traffic, detection of crashes and false deaths with 10 to 300 nodes.",
    module="harness.tasks.membership",
    heading="nodes",
    lines={f"{nodes:,}": {"nodes": nodes} for nodes in (10, 100, 300)},
    columns={
        "control bytes per node and second": Column({}, "control_bytes_per_s", ",.0f"),
        "seconds until 99 % know of a crash": Column({}, "crash_known_s"),
        "false deaths per node and day": Column({}, "false_deaths_per_node_day", ".0f"),
    },
)
SPEED = Benchmark(
    name="trainer",
    summary="The speed of the built-in trainer's steps, beside PyTorch's.",
    module="harness.tasks.trainer_speed",
    kind="live",
    heading="times as fast as PyTorch",
    lines={f"`{model}`": {"model": model} for model in ("mlp", "lenet", "cifar10-quick", "cifar", "resnet20")},
    columns={
        **{f"batch {batch}": Column({"batch": batch}, "ratio") for batch in (32, 128)},
        "ms per step of 32": Column({"batch": 32}, "ours_ms", ".3g"),
    },
)
GPU_PACE = Benchmark(
    name="gpu-pace",
    summary="How often two live members average a large model at a GPU's pace, and what that costs their loops.",
    module="harness.tasks.gpu_pace",
    kind="live",
    heading="parameters, link",
    lines={
        label: {"optimizer": "adam", "method": "gossip"} | case
        for label, case in {
            **{f"{millions} M, unlimited": {"millions": millions} for millions in (44, 124, 500)},
            "124 M, 100 mbit/s": {"millions": 124, "line": "100mbit"},
        }.items()
    },
    columns={
        "period": Column({}, "period", ".1f"),
        "step over plain": Column({}, "step_over_plain", ".2f"),
        "cores": Column({}, "cores", ".2f", False),
        "memory, bytes for each parameter": Column({}, "bytes_per_value", ".1f", False),
        "sent, mbit/s": Column({}, "mbit_per_s", ".0f", False),
        "joining, s": Column({}, "join_s", ".1f", False),
    },
)
LANGUAGE_MODEL = Benchmark(
    name="language-model",
    summary="LoRA on three different texts, beside pooled texts and each text alone.",
    has_texts=True,
    module="harness.tasks.language_model",
    seeds=(41,),
    heading="training",
    lines={
        label: {"steps": 510} | case
        for label, case in {
            "pooled texts": {"method": "pooled", "rate": 2e-3},
            "gossip": {"method": "gossip", "rate": 2e-3},
            "Shakespeare alone": {"method": "alone", "text": 0, "rate": 1e-3},
            "source code alone": {"method": "alone", "text": 1, "rate": 1e-3},
            "manual alone": {"method": "alone", "text": 2, "rate": 1e-3},
        }.items()
    },
    columns={
        "loss": Column({}, "loss", ".3f"),
        "share of the pooled gain, %": Column({}, share_of_pooled_gain, ".0f"),
        "MB": Column({"method": "gossip"}, "MB", ".1f"),
    },
)
PROGRAMS = Benchmark(
    name="programs",
    summary="Unedited programs of common libraries, alone and as two members under `gossip run`.",
    module="harness.tasks.programs",
    kind="live",
    seeds=(41,),
    heading="program and metric",
    lines={
        "`trl sft` with LoRA, loss": {"program": "trl_lora"},
        "sentence-transformers, mean reciprocal rank": {"program": "sentence_pairs"},
        "Lightning, accuracy": {"program": "lightning_cifar"},
        "Keras, accuracy": {"program": "keras_mnist"},
        "`yolo train`, mAP50-95": {"program": "yolo_shapes"},
        "Trainer on a stream, loss": {"program": "streaming_lora"},
        "Accelerate with a moving average, loss in %": {"program": "accelerate_diffusion"},
        "`pytorch_lightning`'s best checkpoint, accuracy": {"program": "pytorch_lightning_mnist"},
    },
    columns={
        "one process": Column({"method": "alone"}, "quality", ".3f"),
        "two members": Column({"method": "gossip"}, "quality", ".3f"),
        "same weights (1 is yes)": Column({"method": "gossip"}, "same_weights", ".0f"),
        "second member's steps, %": Column({"method": "gossip"}, "second_share", ".0f"),
        "MB": Column({"method": "gossip"}, "MB", ".1f"),
    },
)
PRETRAINED = Benchmark(
    name="photos",
    summary="The accuracy of a head on a pretrained backbone, with 1, 4 and 10 members.",
    module="harness.tasks.pretrained",
    heading="accuracy, %",
    lines={f"`{backbone}`": {"backbone": backbone} for backbone in ("dinov2-small", "mobilenetv3-large")},
    columns={
        "logistic regression": Column({}, "logistic regression, %"),
        "one node": Column({}, "1 nodes, %"),
        **{f"{nodes} members": Column({}, f"{nodes} nodes, %") for nodes in (4, 10)},
        "MB of the busiest of 10": Column({}, "10 nodes, most MB", ".1f", False),
    },
)
PRIVATE_PHOTOS = Benchmark(
    name="private-photos",
    summary="What differential privacy costs in accuracy on photos.",
    module="harness.tasks.privacy",
    heading="accuracy, %",
    lines={"four members": {"part": "photos"}},
    columns={
        f"{split} classes, {kind}": Column({}, f"{split}, {kind}")
        for split in ("disjoint", "same")
        for kind in ("plain", "private")
    },
)
KEEL_DATASETS = "twonorm mushroom magic penbased ring banana spambase segment phoneme satimage chess"
PRIVATE_TABLES = Benchmark(
    name="private-tables",
    summary="What differential privacy costs in accuracy on tables.",
    module="harness.tasks.privacy",
    heading="table",
    lines={table: {"part": "tables", "table": table} for table in KEEL_DATASETS.split()},
    columns={
        "training rows": Column({}, "rows", ",.0f", False),
        **{f"{kind}, %": Column({}, kind) for kind in ("plain", "private")},
        "points lost": Column({}, "cost", "z.1f"),
    },
)
UNTIDY_TABLES = Benchmark(
    name="untidy-tables",
    summary="Accuracy on untidy tables, beside gradient boosting.",
    module="harness.tasks.untidy_tables",
    heading="table",
    lines={table: {"table": table} for table in UNTIDY_TASKS},
    columns={
        "rows": Column({}, "rows", ",.0f", False),
        **{f"{model}, %": Column({}, model) for model in ("gossip", "boosting")},
        "difference": Column({}, "difference", "+z.1f"),
    },
)
PRIVATE_ATTACKS = Benchmark(
    name="private-attacks",
    summary="What attacks learn from plain and private models, and an audit of epsilon.",
    module="harness.tasks.privacy",
    heading="test",
    lines={"training photos found, %": {"part": "attack"}, "audited epsilon, at least": {"part": "audit"}},
    columns={
        **{name: Column({"part": "attack"}, name) for name in ("plain model", "private model", "private sums")},
        "with noise": Column({"part": "audit"}, "epsilon at least"),
        "without noise": Column({"part": "audit"}, "without noise"),
    },
)
BENCHMARKS = {value.name: value for value in list(globals().values()) if isinstance(value, Benchmark)}
