# A swarm on this machine, from the image that deploy/Containerfile makes: docs/reference/clusters.md
name: gossip

x-node: &node
  image: gossip
  pull_policy: never # it is built here
  cpus: 1 # each node takes as many threads
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  volumes: ["data:/data"]
  restart: unless-stopped # with --stay: a node whose run is over does not begin again

services:
  # Begins the swarm, and makes the secret with which the others join.
  first:
    <<: *node
    command: node mnist-mlp --secret secret --advertise first:7700 --stay

  # More of them, at any time: up --detach --scale node=8
  node:
    <<: *node
    command: node --join first:7700 --secret secret --stay
    depends_on: [first]
    deploy:
      replicas: 3

volumes:
  data: # runs, keys, the secret, data sets, kernels
