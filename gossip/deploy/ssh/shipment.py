"""What a host needs to run a user's program: the project's files, its requirements, and the variables of --env."""

import hashlib
import os
import re
import shlex
from collections.abc import Iterator
from pathlib import Path

from gossip.deploy.launchers import unwrap
from gossip.deploy.ssh.calls import Calls
from gossip.deploy.ssh.connection import Upload
from gossip.deploy.ssh.dependencies import LISTS, Planner
from gossip.deploy.ssh.deployment import Options, StateFolder
from gossip.deploy.ssh.hostfile import Host
from gossip.deploy.ssh.program import Program
from gossip.deploy.ssh.project import find_project
from gossip.errors import SpecError
from gossip.ui.formats import format_count
from gossip.util.masking import masked_words
from gossip.util.units import format_bytes

# A change to one of these files installs again.
INSTALLATION_FILES = re.compile(
    r".*(requirements|constraints).*\.(txt|in)|.*\.whl|(.*/)?(pyproject\.toml|setup\.(py|cfg))|(uv|pylock)\.toml|.*\.lock"
)


class Shipment:
    """The project as it is now. Raises SpecError, before any host is changed or rented, if it cannot be sent.

    Attributes:
        variables: The values of the variables to pass on.
        dependencies: What the hosts install.
        files_hash: Changes with the name or content of any file that is sent.
    """

    def __init__(self, program: Program, options: Options, state: StateFolder) -> None:
        self._program = program
        self.variables = program.variable_values()
        self._project = project = find_project(program, {state.path.parent.absolute(), Path(options.wheelhouse)})
        self._uploads = [Upload.of(project.folder / name, project.folder) for name in sorted(project.files)]
        launch = unwrap(program.command)
        planner = Planner(project, launch, options)
        self.dependencies, names = planner.plan(), planner.files_read
        hashes = [
            file.sha256 for file in self._uploads if file.name in names or INSTALLATION_FILES.fullmatch(file.name)
        ]
        self.requirements_hash = hashlib.sha256(repr((self.dependencies, hashes)).encode()).hexdigest()[:16]
        contents = [(file.name, file.sha256) for file in self._uploads]
        self.files_hash = hashlib.sha256(repr(contents).encode()).hexdigest()[:16]
        self.has_other_command = state.exists() and getattr(state.load().program, "command", ()) != program.command
        interpreter, script, *_ = *launch.command, ""
        is_script = interpreter.startswith("python") and script.endswith(".py") and not Path(script).is_absolute()
        if is_script and Path(os.path.normpath(script)).as_posix() not in project.files:
            raise SpecError(f"{script}: no such file below {project.folder}; run this in your project's folder")

    def description(self, with_files: bool) -> Iterator[str]:
        """Yield lines that tell the user what the hosts get."""
        yield f"program: {shlex.join(masked_words(self._program.command))}"
        yield from self._project.summary()
        if with_files:
            yield from (f"  {name}  {format_bytes(size)}" for name, size in sorted(self._project.files.items()))
        source = self.dependencies.source
        unused = ", ".join(name for name in LISTS if name not in source and (self._project.folder / name).exists())
        yield f"dependencies: {source or 'none; the project lists none'}{unused and f' (not used: {unused})'}"
        if self.variables:
            yield f"variables: {', '.join(self.variables)}"

    def send(self, calls: Calls, host: Host) -> bool:
        """Bring a host's copy up to date, and return whether it lacked a file. Raises HostError."""
        manifest = {upload.name: [upload.sha256, os.access(upload.path, os.X_OK)] for upload in self._uploads}
        missing = [self._uploads[n] for n in calls.call(host, "compare project", {"manifest": manifest})["missing"]]
        if missing:
            size = format_bytes(sum(self._project.files[upload.name] for upload in missing))
            calls.table.set_progress(host.label, f"sending {format_count(len(missing), 'file')} of {size}")
        calls.send(host, "store project", missing, manifest=manifest, variables=self.variables)
        return bool(missing)
