"""`gossip identity` shows or restores the user's recovery phrase, and sets their display name."""

import sys
from typing import TYPE_CHECKING

import click

from gossip.commands.options import flag, option
from gossip.errors import SpecError
from gossip.ui.streams import printable

if TYPE_CHECKING:
    from gossip.swarm.identity.person import Person


@click.command()
@option("--name", 'Name that other members see, such as "Anna"; "" for none.')
@flag("--restore", "Ask for a phrase, and restore its identity on this machine.", name="restores")
def identity(name: str | None, restores: bool) -> None:
    """Show the phrase that recovers your keys.

    The first call creates your identity, from which your new nodes derive their keys. If you lose your disk, restore
    the identity from its twelve-word phrase and join again: the other members then recognise your node.

    Write the words on paper. Anyone who has them can run nodes in your name, in every swarm that you have joined or
    will join. The words reveal neither your data nor owner.key, which controls your own runs. Do not use one phrase on
    two machines at the same time: two running nodes with the same key displace each other from the swarm.

    Example: gossip identity --name "Anna"
    """
    from gossip.swarm.identity.person import Person, identity_file, read_person

    existing = read_person()
    person = _restore_identity(existing) if restores else existing or Person.new()
    if name is not None:
        person = person.with_display_name(name)
    if person != existing:
        person.save()
    if restores:
        click.echo(f"restored in {identity_file()}; now join your swarms again: gossip node --join TICKET")
        return
    if existing is None:
        click.echo(f"made your identity, in {identity_file()}")
    click.echo(f"name    {printable(person.name) or '-'}\nphrase  {person.phrase}")


def _restore_identity(existing: Person | None) -> Person:
    """Restore an identity from a phrase on standard input.

    Raises:
        SpecError: If the phrase is invalid, or a different identity already exists.
    """
    from gossip.swarm.identity.person import Person, identity_file
    from gossip.swarm.identity.phrase import read_phrase

    text = click.prompt("phrase", err=True) if sys.stdin.isatty() else sys.stdin.read(1 << 16)
    secret = read_phrase(text).hex()
    if existing is None:
        return Person(secret=secret)
    if existing.secret != secret:
        raise SpecError(f"{identity_file()}: holds another identity; write down its phrase, and move the file away")
    return existing
