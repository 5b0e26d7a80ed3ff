"""Lists the commands in `gossip --help` by what one wants to do, the four that everybody needs first."""

from __future__ import annotations

import click

SECTIONS = {
    "Start": ("demo", "train", "node", "status"),
    "Use your own data and models": ("data", "eval", "predict", "export"),
    "Choose settings": ("lr-find", "sweep", "plan", "simulate"),
    "Watch runs": ("board", "log"),
    "Control a swarm": ("ticket", "pause", "resume", "set", "stop", "audit", "ban", "rollback", "owner-key"),
    "Train with strangers": ("volunteer", "publish", "directory", "thanks", "identity"),
    "Use more machines": ("deploy", "meet", "queue", "doctor", "unit", "warmup"),
}


class SectionedGroup(click.Group):
    """A group whose help has a heading for each of SECTIONS."""

    def format_commands(self, context: click.Context, formatter: click.HelpFormatter) -> None:
        longest = max(map(len, self.commands))
        for title, names in SECTIONS.items():
            with formatter.section(title):
                width = formatter.width - longest - 4  # what the indentation and the space between leave
                helps = (self.commands[name].get_short_help_str(width) for name in names)
                formatter.write_dl([(name.ljust(longest), text) for name, text in zip(names, helps, strict=True)])
