"""Builds the shell script that a cloud runs as root when a rented machine first boots.

The script starts watchdog.py, installs an ssh host key, installs system packages, and waits for the GPUs' driver.
The host key was generated on the user's machine, so the first login can already verify it. The script authorizes the
user's ssh key last, so a successful login means that the machine is ready.
"""

import json
from dataclasses import asdict
from pathlib import Path

from gossip.deploy.clouds import Cloud

USER = "gossip"
IDLE_S = 3600.0  # a machine powers off once no node has run for this long; the delay leaves time to download the models
WOKEN_S = 3600.0  # how long a stopped machine runs after it was started again; a download that is cut off can resume
FIRST_BOOT_MARKER = "/run/gossip-first-boot"  # /run is emptied at every boot
WATCHDOG = Path(__file__).with_name("watchdog.py")
# What users' programs need, and cannot install without root. Debian and Ubuntu accept the same names.
PROGRAM_PACKAGES = (
    *("python3-venv", "git", "ca-certificates"),
    *("build-essential", "python3-dev"),  # for Triton, torch.compile, and packages without wheels
    *("libgl1", "libglib2.0-0", "libsm6", "libxext6", "libxrender1"),  # for OpenCV
    *("libgomp1", "libsndfile1", "ffmpeg"),  # for LightGBM, sound and video
)

SCRIPT = """\
#!/bin/sh
# Made by gossip deploy.
umask 077
mkdir -p /opt/gossip
touch {first_boot_marker}
cat > /opt/gossip/watchdog.py <<'END_OF_FILE'
{watchdog}
END_OF_FILE
cat > /opt/gossip/settings.json <<'END_OF_FILE'
{settings}
END_OF_FILE
cat > /etc/systemd/system/gossip-watchdog.service <<'END_OF_FILE'
[Unit]
Description=Ends this machine when its swarm no longer needs it
StartLimitIntervalSec=0
[Service]
ExecStart=/usr/bin/env python3 /opt/gossip/watchdog.py /opt/gossip/settings.json
Restart=on-failure
RestartSec=5
[Install]
WantedBy=multi-user.target
END_OF_FILE
{end}systemctl daemon-reload
systemctl enable --now gossip-watchdog.service

cat > /etc/ssh/ssh_host_ed25519_key <<'END_OF_FILE'
{host_key}
END_OF_FILE
ssh-keygen -y -f /etc/ssh/ssh_host_ed25519_key > /etc/ssh/ssh_host_ed25519_key.pub
systemctl restart ssh || systemctl restart sshd

{packages}
{driver}id {user} || useradd --create-home --home-dir /home/{user} --shell /bin/bash {user}
mkdir -p /home/{user}/.ssh
cat > /home/{user}/.ssh/authorized_keys <<'END_OF_FILE'
{public_key}
END_OF_FILE
chown -R {user}: /home/{user}/.ssh
"""

# DPkg::Lock::Timeout covers only the install lock. An update fails at once if the lists are locked, so it is repeated.
# One unknown name makes apt refuse all, so each is looked up first. Upgrades and restarts would only cost time.
INSTALL_PACKAGES = """\
if {is_needed}; then
    export DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1
    for _ in $(seq 60); do
        if apt-get -q update; then
            set --
            for name in {names}; do
                [ -z "$(apt-cache -q showpkg "$name")" ] || set -- "$@" "$name"
            done
            [ $# -gt 0 ] && (umask 022 && apt-get -q -y -o DPkg::Lock::Timeout=300 install \\
                --no-install-recommends --no-upgrade "$@") && break
        fi
        sleep 5
    done
{otherwise}fi
"""
OTHER_SYSTEMS = """\
elif command -v dnf; then
    (umask 022 && dnf -y --setopt=strict=0 install gcc-c++ make git python3-devel mesa-libGL glib2 libgomp libsndfile)
"""

# For clouds that stop billing a powered-off machine. Unlike the watchdog, this needs no Python. The service waits for
# the end of the rental. On later boots the timer starts it, so that there is time to fetch the machine's files.
POWER_OFF_TIMER = """\
cat > /opt/gossip/end.sh <<'END_OF_FILE'
while [ "$(date +%s)" -lt {ends_at} ]; do sleep 10; done
systemctl poweroff
END_OF_FILE
cat > /etc/systemd/system/gossip-end.service <<'END_OF_FILE'
[Service]
ExecStart=/bin/sh /opt/gossip/end.sh
Restart=on-failure
RestartSec=5
END_OF_FILE
cat > /etc/systemd/system/gossip-end.timer <<'END_OF_FILE'
[Timer]
OnBootSec={woken_s}
[Install]
WantedBy=timers.target
END_OF_FILE
systemctl enable gossip-end.timer
systemctl start gossip-end.service
"""

# An automatic upgrade would replace the driver's libraries, which then refuse the loaded kernel module. After five
# minutes without a driver the script goes on, because only a login can tell the user what is wrong.
WAIT_FOR_DRIVER = """\
if [ -d /etc/apt/apt.conf.d ]; then
    (umask 022 && echo 'Unattended-Upgrade::Package-Blacklist { ".*nvidia"; };' > /etc/apt/apt.conf.d/99gossip)
fi
for _ in $(seq 60); do
    nvidia-smi && break
    sleep 5
done

"""


def packages_script(runs_program: bool) -> str:
    """Return the commands that install the system packages for a user's program, or else for the built-in trainer."""
    if runs_program:
        names = " ".join(PROGRAM_PACKAGES)
        return INSTALL_PACKAGES.format(is_needed="command -v apt-get", names=names, otherwise=OTHER_SYSTEMS)
    is_needed = "! python3 -c 'import ensurepip, venv' && command -v apt-get"
    return INSTALL_PACKAGES.format(is_needed=is_needed, names="python3-venv ca-certificates", otherwise="")


def boot_script(
    cloud: Cloud,
    ends_at: float,
    host_key: str,
    public_key: str,
    expects_driver: bool = False,
    runs_program: bool = False,
) -> str:
    """Return the first-boot script of one machine.

    Args:
        cloud: The machine's provider.
        ends_at: When the rental expires, in Unix seconds.
        host_key: The contents of the private ssh host key file.
        public_key: The user's public ssh key.
        expects_driver: Wait until NVIDIA's driver answers.
        runs_program: Install PROGRAM_PACKAGES.
    """
    settings = {
        "folder": f"/home/{USER}/.gossip",
        "ends_at": ends_at,
        "woken_s": WOKEN_S,
        "first_boot_marker": FIRST_BOOT_MARKER,
        "idle_s": IDLE_S if cloud.powers_off else 0.0,
        "powers_off": cloud.powers_off,
        "notice": asdict(cloud.preemption_notice),
    }
    return SCRIPT.format(
        end=POWER_OFF_TIMER.format(ends_at=int(ends_at), woken_s=int(WOKEN_S)) if cloud.powers_off else "",
        first_boot_marker=FIRST_BOOT_MARKER,
        packages=packages_script(runs_program),
        driver=WAIT_FOR_DRIVER if expects_driver else "",
        watchdog=WATCHDOG.read_text(encoding="utf-8").strip(),
        settings=json.dumps(settings),
        host_key=host_key.strip(),
        public_key=public_key.strip(),
        user=USER,
    )
