"""Runs one host of the race with Flower's FedAvg, as a client or as the server. Parameters are sent as float16.

This uses `start_server` and `start_client`, which keep one gRPC stream open. Flower recommends its SuperLink and
SuperNodes instead, but they poll for messages and start a process for each round, which is slower in rounds of seconds.
"""

import socket
from typing import Any

import flwr
import torch
from flwr.common import NDArrays, ndarrays_to_parameters

from harness.live.processes import wait_until
from harness.race.host import BATCH, HOSTS, SERVER, START_TIMEOUT_S, Settings
from harness.race.learner import Learner

PORT = 8080
ROUND_TIMEOUT_S = 30.0


class Client(flwr.client.NumPyClient):
    def __init__(self, learner: Learner) -> None:
        self._learner = learner

    def fit(self, parameters: NDArrays, config: dict[str, Any]) -> tuple[NDArrays, int, dict[str, Any]]:
        """Train from the server's model. All clients get the same weight, so that a slow one's classes count fully."""
        learner = self._learner
        learner.recorder.wait_for_start()
        learner.write(torch.tensor(parameters[0]))
        learner.save_snapshot()
        for _ in range(learner.settings.local_steps):
            learner.step()
        return [learner.read().half().numpy()], BATCH, {}


class TolerantFedAvg(flwr.server.strategy.FedAvg):
    """FedAvg that waits for all hosts before the first round, and then continues with the clients that are left."""

    def configure_fit(self, server_round: int, parameters: Any, client_manager: Any) -> Any:
        if server_round == 1:
            client_manager.wait_for(HOSTS)
        return super().configure_fit(server_round, parameters, client_manager)


def run_host(settings: Settings) -> None:
    learner = Learner(settings)
    address = f"{settings.first_ip}:{PORT}"
    if settings.number == SERVER:
        initial_parameters = ndarrays_to_parameters([learner.read().half().numpy()])
        flwr.server.start_server(
            server_address=address,
            config=flwr.server.ServerConfig(num_rounds=10**6, round_timeout=ROUND_TIMEOUT_S),
            strategy=TolerantFedAvg(fraction_evaluate=0.0, initial_parameters=initial_parameters),
        )
    else:
        wait_until(lambda: is_listening(settings.first_ip), START_TIMEOUT_S, "Flower's server listens")
        learner.recorder.wait_until_allowed_to_connect()
        flwr.client.start_client(server_address=address, client=Client(learner).to_client())


def is_listening(ip: str) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((ip, PORT)) == 0
