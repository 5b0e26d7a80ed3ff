"""Meeting points: where nodes that nobody can dial wait for calls, are introduced, and are relayed if need be."""
