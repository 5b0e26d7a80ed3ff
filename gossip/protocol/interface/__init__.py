"""The protocol's interface: a node's inputs and effects, and the messages between nodes."""
