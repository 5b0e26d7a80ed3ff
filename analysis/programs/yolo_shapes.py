"""Runs `yolo train` on drawn discs, squares and triangles in the working folder. Knows nothing of gossip.

    python analysis/programs/yolo_shapes.py [KEY=VALUE ...]    # further arguments of yolo train

Writes result.json, with the last epoch's mAP and a hash of the tensors in last.pt. Downloads and reports nothing.
"""

import hashlib
import json
import os
import random
import subprocess
import sys
import sysconfig
from importlib.util import find_spec
from pathlib import Path

from PIL import Image, ImageDraw

SIDE = 64  # of an image, in pixels
SHAPES = ("disc", "square", "triangle")
STAND_INS = Path(__file__).resolve().parents[2] / "tests/commands/programs/stand_ins"
INTEGRATIONS = ("sync", "clearml", "comet", "dvc", "mlflow", "raytune", "tensorboard", "wandb")
ARGUMENTS = {
    "model": "yolo11n.yaml", "data": "shapes.yaml", "imgsz": SIDE, "epochs": 30, "batch": 16, "nbs": 32,
    "close_mosaic": 10, "device": "cpu", "plots": False, "name": "shapes", "exist_ok": True,
}  # fmt: skip


def draw_images(folder: Path, count: int, seed: int) -> None:
    """Write images with one or two shapes each, and their labels."""
    rng = random.Random(seed)
    for part in ("images", "labels"):
        (folder / part).mkdir(parents=True, exist_ok=True)
    for number in range(count):
        image = Image.new("RGB", (SIDE, SIDE), tuple(rng.randrange(90) for _ in "rgb"))
        draw, labels = ImageDraw.Draw(image), ""
        for _ in range(rng.randint(1, 2)):
            shape, size = rng.randrange(len(SHAPES)), rng.randint(16, 30)
            x, y = rng.randrange(SIDE - size), rng.randrange(SIDE - size)
            colour = tuple(rng.randrange(130, 256) for _ in "rgb")
            if SHAPES[shape] == "triangle":
                draw.polygon([(x, y + size), (x + size, y + size), (x + size / 2, y)], colour)
            else:
                (draw.ellipse if SHAPES[shape] == "disc" else draw.rectangle)((x, y, x + size, y + size), colour)
            labels += f"{shape} {(x + size / 2) / SIDE} {(y + size / 2) / SIDE} {size / SIDE} {size / SIDE}\n"
        image.save(folder / f"images/{number}.png")
        (folder / f"labels/{number}.txt").write_text(labels)


def write_dataset(folder: Path, training_images: int, validation_images: int) -> None:
    draw_images(folder / "train", training_images, seed=0)
    draw_images(folder / "val", validation_images, seed=1)
    description = {"path": str(folder), "train": "train/images", "val": "val/images", "names": SHAPES}
    (folder / "shapes.yaml").write_text(json.dumps(description))


def offline_variables(folder: Path) -> dict[str, str]:
    """Write settings without telemetry into this folder, and return the environment variables that select them."""
    settings = folder / "settings/Ultralytics"
    settings.mkdir(parents=True, exist_ok=True)
    (settings / "Arial.ttf").touch()  # or it would be downloaded; only plots use it
    (settings / "settings.json").write_text(json.dumps(dict.fromkeys(INTEGRATIONS, False)))
    return {"YOLO_CONFIG_DIR": str(settings.parent), "YOLO_OFFLINE": "true", "YOLO_AUTOINSTALL": "false"}


def stand_ins() -> list[str]:
    """Return the folders that Python's path needs if torchvision is not installed."""
    return [] if find_spec("torchvision") else [str(STAND_INS)]


def read_result(path: Path) -> dict[str, float | str]:
    import torch

    checkpoint = torch.load(path, weights_only=False)
    tensors = b"".join(tensor.numpy().tobytes() for tensor in checkpoint["model"].state_dict().values())
    quality = checkpoint["train_metrics"]["metrics/mAP50-95(B)"]
    return {"quality": float(quality), "metric": "mAP50-95", "weights": hashlib.sha256(tensors).hexdigest()}


def main() -> None:
    folder = Path.cwd()
    write_dataset(folder, 320, 96)
    added = stand_ins()
    sys.path += added
    os.environ |= offline_variables(folder)
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), *added]))
    arguments = [f"{key}={value}" for key, value in (ARGUMENTS | {"project": folder / "runs/detect"}).items()]
    subprocess.run([Path(sysconfig.get_path("scripts")) / "yolo", "train", *arguments, *sys.argv[1:]], check=True)
    (folder / "result.json").write_text(json.dumps(read_result(folder / "runs/detect/shapes/weights/last.pt")))


if __name__ == "__main__":
    main()
