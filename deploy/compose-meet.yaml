# A meeting point, from the image that deploy/Containerfile makes: docs/reference/nodes.md
name: gossip-meet

services:
  meet:
    image: gossip
    pull_policy: never # it is built here
    command: meet --port 7701
    # The point must see the address and port that each node comes from. A published port can hide both behind a proxy.
    # This needs Docker Engine as root on Linux: with rootless Docker or Docker Desktop, "host" can be a private network.
    network_mode: host
    ulimits:
      nofile: 16384
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    restart: unless-stopped
