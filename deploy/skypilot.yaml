# A swarm on machines that SkyPilot rents. Call sky from the checkout's folder: docs/clusters.md
name: gossip
workdir: .
num_nodes: 4

resources:
  cpus: 2+
  memory: 4+

secrets:
  GOSSIP_SECRET: null # from your shell: sky launch --secret GOSSIP_SECRET

setup: |
  set -e
  uv venv --allow-existing --python 3.12
  uv pip install .
  .venv/bin/gossip warmup

# The first machine begins the swarm, the others join it there.
run: |
  set -e
  (umask 077 && printf %s "$GOSSIP_SECRET" > ~/gossip.secret)
  if [ "$SKYPILOT_NODE_RANK" = 0 ]; then
    set -- mnist-mlp
  else
    set -- --join "$(printf %s "$SKYPILOT_NODE_IPS" | head -n 1):7700"
  fi
  exec .venv/bin/gossip node "$@" --secret ~/gossip.secret
