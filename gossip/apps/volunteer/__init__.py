"""`gossip volunteer`: donates this machine's spare compute to other people's training runs."""
