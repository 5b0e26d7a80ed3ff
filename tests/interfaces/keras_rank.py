"""One of two ranks that train a Keras model with DistributedDataParallel: keras_rank.py TICKET FOLDER RANK"""

import os
import socket
import sys
from pathlib import Path

import keras
import numpy as np
import torch.distributed as dist
from linear_members import TRUTH, X, initial_weight, keras_model

import gossip.keras


def main(ticket: str, folder: Path, rank: int) -> None:
    os.environ["GLOO_SOCKET_IFNAME"] = next(name for _, name in socket.if_nameindex() if name.startswith("lo"))
    dist.init_process_group("gloo", init_method=(folder / "ranks").as_uri(), rank=rank, world_size=2)
    model = keras_model(initial_weight(1), "adam")
    member = gossip.keras.callback(ticket, listen="tcp://127.0.0.1:0", folder=folder / "ranks' run")
    tell = keras.callbacks.LambdaCallback(on_epoch_end=lambda *_: (folder / "trains").touch())
    rows = X[rank::2]
    model.fit(rows, rows @ TRUTH, 16, 10**4, verbose=0, callbacks=[member, tell], validation_data=(rows, rows @ TRUTH))
    np.save(folder / f"{rank} {member.swarm.digest}.npy", model.get_weights()[0])
    dist.destroy_process_group()


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]), int(sys.argv[3]))
