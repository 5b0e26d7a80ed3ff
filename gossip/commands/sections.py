"""Groups the commands in `gossip --help` by task, starting with the four that every user needs."""

import click

from gossip.errors import SpecError
from gossip.platforms import IS_WINDOWS

SECTIONS = {
    "Start": ("demo", "train", "node", "status"),
    "Use your own data and models": ("run", "data", "eval", "predict", "export"),
    "Choose settings": ("lr-find", "sweep", "plan", "simulate"),
    "Watch runs": ("board", "log"),
    "Control a swarm": ("ticket", "pause", "resume", "set", "stop", "audit", "ban", "rollback", "owner-key"),
    "Train with strangers": ("volunteer", "publish", "directory", "thanks", "identity"),
    "Use more machines": ("deploy", "meet", "queue", "doctor", "unit", "warmup"),
}
# Commands that Windows cannot run: what each needs, and what to do instead.
POSIX_ONLY_COMMANDS = {
    "deploy": "Linux or macOS; run it in WSL, or start gossip node --join TICKET on each machine",
    "queue": "Linux or macOS; run your commands one after another, or compare settings with gossip sweep",
    "unit": "Linux with systemd; use gossip node --detach, or gossip volunteer TICKET --install to start at each login",
}


class SectionedGroup(click.Group):
    """A command group that lists its commands under SECTIONS, and rejects POSIX_ONLY_COMMANDS on Windows."""

    def resolve_command(
        self, context: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        if IS_WINDOWS and args[0] in POSIX_ONLY_COMMANDS and not {*args} & {*context.help_option_names}:
            raise SpecError(f"the {args[0]} command needs {POSIX_ONLY_COMMANDS[args[0]]}")
        return super().resolve_command(context, args)

    def format_commands(self, context: click.Context, formatter: click.HelpFormatter) -> None:
        longest = max(map(len, self.commands))
        for title, names in SECTIONS.items():
            with formatter.section(title):
                width = formatter.width - longest - 4  # 4 columns for the indentation and the gap
                helps = (self.commands[name].get_short_help_str(width) for name in names)
                formatter.write_dl([(name.ljust(longest), text) for name, text in zip(names, helps, strict=True)])
