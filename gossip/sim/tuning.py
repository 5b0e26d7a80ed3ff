"""The thresholds of simulated nodes. They equal the production defaults unless an analysis script varies them."""

from dataclasses import dataclass

from gossip.swarm.mixing.config import DEFAULT_POLICY, PolicyConfig
from gossip.swarm.protocol.exchanging.config import DEFAULTS, ExchangeConfig


@dataclass(frozen=True, slots=True, kw_only=True)
class Tuning:
    """The settings for averaging models: how updates are applied (`policy`), and when they are sent (`exchange`).

    `util.overrides.with_overrides` changes a field by its name, such as "policy.trust.length_ratio_max".
    """

    policy: PolicyConfig = DEFAULT_POLICY
    exchange: ExchangeConfig = DEFAULTS


DEFAULT_TUNING = Tuning()
