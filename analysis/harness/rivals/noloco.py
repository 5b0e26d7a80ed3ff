"""NoLoCo: local training between outer Nesterov steps, each averaged with one partner instead of with all nodes.

Kolehmainen et al. 2025, arXiv 2506.10911. A node keeps slow weights and trains from them for a while. Then an outer
step moves the slow weights towards the mean of its own and its partner's trained model. The method also pulls the slow
weights of the two partners towards each other. Here the strength of that pull equals the outer learning rate. The
partner's slow weights then cancel out of the update, so only its trained model has to be sent. Partners wait for each
other.
"""

import random

import numpy as np

from harness.rivals.swarm import Node, NodeCoroutine

# These values reached 93.0 % accuracy, and a momentum of 0.3 reached 92.0 % (mnist-mlp.toml, 8 nodes, 400 steps, an
# outer step every 8 steps).
OUTER_RATE = 0.7
OUTER_MOMENTUM = 0.5


def noloco(node: Node, every_steps: int) -> NodeCoroutine:
    """Train one node with NoLoCo, with an outer step every `every_steps` local steps and after the last step."""
    learner = node.learner
    rounds = 0
    slow_weights = learner.x.copy()
    velocity = np.zeros_like(learner.x)
    while not learner.is_done:
        yield node.step_s
        learner.step()
        if learner.is_exchange_due(every_steps):
            partner = round_partner(node, rounds)
            rounds += 1
            mean = learner.x.copy()
            if partner != node.number:
                node.mailbox.send(partner, mean.tobytes())
                mean += np.frombuffer((yield from node.mailbox.receive(partner)), np.float32)
                mean /= 2
            velocity *= OUTER_MOMENTUM
            velocity += OUTER_RATE * (mean - slow_weights)
            slow_weights += velocity
            learner.x[:] = slow_weights


def round_partner(node: Node, round_number: int) -> int:
    """Return the number of the node's partner in a round.

    The pairing is drawn from the seed that all nodes share, so it needs no messages. If the number of nodes is odd, one
    node is its own partner.
    """
    order = list(range(node.count))
    random.Random(f"{node.seed} round {round_number}").shuffle(order)
    partner_index = order.index(node.number) ^ 1  # pairs the positions (0, 1), (2, 3) and so on
    return order[partner_index] if partner_index < node.count else node.number
