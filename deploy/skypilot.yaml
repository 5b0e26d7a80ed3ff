# A swarm on machines that SkyPilot rents. Call sky from the checkout's folder: docs/reference/clusters.md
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
  uv venv --allow-existing --python 3.14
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
  # SkyPilot cancels all machines once one ends with an error, so a member that fails is started again instead.
  failures=0
  while [ "$failures" -lt 3 ]; do
    began=$SECONDS status=0
    .venv/bin/gossip node "$@" --secret ~/gossip.secret || status=$?
    case $status in 0 | 3) exit 0 ;; esac # 3: the run is over
    failures=$((SECONDS - began > 600 ? 1 : failures + 1))
    sleep "$failures"
  done
  echo "gossip: this member has FAILED three times in a row, with status $status; the others go on without it" >&2
