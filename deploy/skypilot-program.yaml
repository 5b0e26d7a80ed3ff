# Your own program on GPU machines that SkyPilot rents. Call sky from the checkout's folder: docs/reference/clusters.md
name: gossip
workdir: .
num_nodes: 4

resources:
  accelerators: L4:1
  disk_size: 200

envs:
  PROJECT: null # the folder with your program and its requirements.txt: sky launch --env PROJECT=FOLDER

secrets:
  GOSSIP_SECRET: null # from your shell: sky launch --secret GOSSIP_SECRET

file_mounts:
  ~/project: ${PROJECT}

# UV_TORCH_BACKEND chooses the build of PyTorch that suits the machine's driver.
setup: |
  set -e
  for _ in $(seq 60); do sudo apt-get -q update && break; sleep 5; done # a first boot locks the lists
  sudo DEBIAN_FRONTEND=noninteractive apt-get -q -y -o DPkg::Lock::Timeout=300 install --no-install-recommends \
    build-essential git libgl1 libglib2.0-0 libsm6 libxext6 libxrender1 libsndfile1 ffmpeg
  uv venv --managed-python --allow-existing --python 3.14
  UV_TORCH_BACKEND=auto uv pip install . -r ~/project/requirements.txt
  .venv/bin/gossip warmup

# The first machine begins the swarm, the others join it there. Write your command in place of python train.py.
run: |
  set -e
  (umask 077 && printf %s "$GOSSIP_SECRET" > ~/gossip.secret)
  unset GOSSIP_SECRET
  if [ "$SKYPILOT_NODE_RANK" = 0 ]; then
    set --
  else
    set -- --join "$(printf %s "$SKYPILOT_NODE_IPS" | head -n 1):7700"
  fi
  export PATH="$PWD/.venv/bin:$PATH"
  cd ~/project
  # SkyPilot cancels all machines once one ends with an error, so a member that fails is started again instead.
  failures=0
  while [ "$failures" -lt 3 ]; do
    began=$SECONDS status=0
    gossip run "$@" --secret ~/gossip.secret -- python train.py || status=$?
    case $status in 0 | 3) exit 0 ;; esac # 3: the run is over
    failures=$((SECONDS - began > 600 ? 1 : failures + 1))
    sleep "$failures"
  done
  echo "gossip: this member has FAILED three times in a row, with status $status; the others go on without it" >&2
