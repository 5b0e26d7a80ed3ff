"""The Win32 calls that neither Python nor psutil offers. Imported on Windows only. Failures raise OSError."""

# ruff: noqa: E402

import sys

assert sys.platform == "win32"  # mypy reads no further on other systems

import contextlib
import ctypes
import errno
import functools
import msvcrt
import os
import re
import socket
from collections.abc import Callable, Iterable, Iterator
from ctypes import byref, sizeof
from ctypes.wintypes import BOOL, DWORD, HANDLE, LPVOID, LPWSTR
from pathlib import Path
from typing import Any

_library = functools.cache(lambda name: ctypes.WinDLL(name, use_last_error=True))
_kernel, _security = _library("kernel32"), _library("advapi32")
for _name in (
    "CreateFileW",
    "CreateEventW",
    "OpenEventW",
    "CreateJobObjectW",
    "GetCurrentProcess",
    "PowerCreateRequest",
):
    getattr(_kernel, _name).restype = HANDLE


def _check_result(result: Any, path: Path | None = None) -> Any:
    if not result or result == HANDLE(-1).value:  # INVALID_HANDLE_VALUE
        code = ctypes.get_last_error()
        raise OSError(None, ctypes.FormatError(code).rstrip(". \r\n"), path and str(path), code)
    return result


def close(handle: int) -> None:
    _kernel.CloseHandle(HANDLE(handle))


# -- Files -----------------------------------------------------------------------------------------------

GENERIC_READ, GENERIC_WRITE, FILE_READ_ATTRIBUTES = 0x80000000, 0x40000000, 0x80
SHARE_ALL = 7  # FILE_SHARE_READ, _WRITE and _DELETE
CREATE_NEW, OPEN_EXISTING, OPEN_ALWAYS = 1, 3, 4
LOCKFILE_FAIL_IMMEDIATELY, LOCKFILE_EXCLUSIVE_LOCK, ERROR_LOCK_VIOLATION = 1, 2, 33
DACL_SECURITY_INFORMATION, SDDL_REVISION, TOKEN_QUERY, TOKEN_USER = 4, 1, 8, 1


class _SecurityAttributes(ctypes.Structure):
    _fields_ = (("length", DWORD), ("descriptor", LPVOID), ("inherit", BOOL))


class _Overlapped(ctypes.Structure):
    _fields_ = (("internal", LPVOID * 2), ("offset", ctypes.c_uint64), ("event", HANDLE))


def open_file(path: Path, flags: int, *, is_private: bool) -> int:
    """Open a file like `os.open`, in binary mode and without O_TRUNC. It may be renamed or deleted while open."""
    access = (0 if flags & os.O_WRONLY else GENERIC_READ) | (GENERIC_WRITE if flags & (os.O_WRONLY | os.O_RDWR) else 0)
    if flags & os.O_EXCL:
        creation = CREATE_NEW
    elif flags & os.O_CREAT:
        creation = OPEN_ALWAYS
    else:
        creation = OPEN_EXISTING
    attributes = _SecurityAttributes(sizeof(_SecurityAttributes), _owner_only_descriptor() if is_private else None)
    handle = _kernel.CreateFileW(
        str(path), DWORD(access | FILE_READ_ATTRIBUTES), SHARE_ALL, byref(attributes), creation, 0, None
    )
    return msvcrt.open_osfhandle(_check_result(handle, path), flags & os.O_APPEND | os.O_NOINHERIT)


def lock(fd: int, *, is_shared: bool, wait: bool) -> None:
    """Lock a file. Raises BlockingIOError if another process holds the lock.

    The lock covers one byte far past the file's end, because Windows stops other processes from reading locked bytes.
    """
    flags = (0 if is_shared else LOCKFILE_EXCLUSIVE_LOCK) | (0 if wait else LOCKFILE_FAIL_IMMEDIATELY)
    is_locked = _kernel.LockFileEx(HANDLE(msvcrt.get_osfhandle(fd)), flags, 0, 1, 0, byref(_Overlapped(offset=2**62)))
    if not is_locked and ctypes.get_last_error() == ERROR_LOCK_VIOLATION:
        raise BlockingIOError(errno.EAGAIN, "another process holds the lock")
    _check_result(is_locked)


def restrict_to_owner(path: Path) -> None:
    _check_result(_security.SetFileSecurityW(str(path), DACL_SECURITY_INFORMATION, _owner_only_descriptor()), path)


def is_owner_only(path: Path) -> bool:
    """Return whether the access list admits only this user, the system and administrators. FAT has no access lists."""
    descriptor = ctypes.create_string_buffer(2**17)  # an access list has at most 64 kB
    arguments = (DACL_SECURITY_INFORMATION, descriptor, sizeof(descriptor), byref(DWORD()))
    _check_result(_security.GetFileSecurityW(str(path), *arguments), path)
    accounts = _allowed_accounts(descriptor)
    # In the Security Descriptor Definition Language (SDDL), SY is the system, BA the administrators, and OW the owner.
    return bool(accounts) and accounts <= {*_allowed_accounts(_owner_only_descriptor()), "SY", "BA", "OW"}


def _allowed_accounts(descriptor: Any) -> set[str]:
    """Return the accounts in a security descriptor's "allow" entries, as SDDL writes them."""
    convert = _security.ConvertSecurityDescriptorToStringSecurityDescriptorW
    with _system_string() as text:
        _check_result(convert(descriptor, SDDL_REVISION, DACL_SECURITY_INFORMATION, byref(text), None))
        return set(re.findall(r"\(A;[^)]*;([^;)]+)\)", text.value or ""))


@functools.cache
def _owner_only_descriptor() -> LPVOID:
    """Return a security descriptor that gives this user full access, and inherits nothing."""
    token, user, descriptor = HANDLE(), (LPVOID * 32)(), LPVOID()  # TOKEN_USER begins with a pointer to the SID
    _check_result(_security.OpenProcessToken(HANDLE(_kernel.GetCurrentProcess()), TOKEN_QUERY, byref(token)))
    _check_result(_security.GetTokenInformation(token, TOKEN_USER, user, sizeof(user), byref(DWORD())))
    _kernel.CloseHandle(token)
    convert = _security.ConvertStringSecurityDescriptorToSecurityDescriptorW
    with _system_string() as sid:
        _check_result(_security.ConvertSidToStringSidW(LPVOID(user[0]), byref(sid)))
        _check_result(convert(f"D:P(A;;FA;;;{sid.value})", SDDL_REVISION, byref(descriptor), None))
    return descriptor


@contextlib.contextmanager
def _system_string() -> Iterator[LPWSTR]:
    """Yield a pointer for a string that Windows allocates, and free that string on exit."""
    text = LPWSTR()
    try:
        yield text
    finally:
        _kernel.LocalFree(text)


# -- Processes -------------------------------------------------------------------------------------------

STOP_EVENT = "Global\\gossip-stop-{pid}"  # global, so that the same user's other sessions find it
EVENT_MODIFY_STATE, ERROR_ALREADY_EXISTS, INFINITE = 2, 183, -1
JOB_OBJECT_EXTENDED_LIMIT_INFORMATION, JOB_OBJECT_LIMIT_KILL_ON_JOB_CLOSE = 9, 0x2000
CTRL_BREAK_EVENT, CTRL_CLOSE_EVENT = 1, 2
_callbacks = []  # keeps ctypes callbacks from being garbage-collected while Windows may call them


def create_event(name: str) -> int | None:
    """Return the handle of a new named event, which ends with this process, or None if the name is taken."""
    ctypes.set_last_error(0)
    handle = _kernel.CreateEventW(None, False, False, name)
    if handle and ctypes.get_last_error() == ERROR_ALREADY_EXISTS:
        close(handle)
        return None
    return handle


def has_event(name: str) -> bool:
    try:
        close(_check_result(_kernel.OpenEventW(EVENT_MODIFY_STATE, False, name)))
    except OSError as error:
        return isinstance(error, PermissionError)  # the event exists, but belongs to another user
    return True


def set_event(name: str) -> bool:
    """Signal a named event, and return whether it exists. Raises PermissionError if another user owns it."""
    try:
        handle = _check_result(_kernel.OpenEventW(EVENT_MODIFY_STATE, False, name))
    except FileNotFoundError:
        return False
    _kernel.SetEvent(HANDLE(handle))
    close(handle)
    return True


def wait_for_event(handle: int) -> bool:
    return _kernel.WaitForSingleObject(HANDLE(handle), INFINITE) == 0


def on_console_events(handler: Callable[[int], bool]) -> None:
    """Register a handler that gets each CTRL_..._EVENT on a new thread, and returns whether it handled it."""
    _callbacks.append(ctypes.WINFUNCTYPE(BOOL, DWORD)(handler))
    _kernel.SetConsoleCtrlHandler(_callbacks[-1], True)


def kill_descendants_on_exit() -> None:
    """Join a job object, so that all descendants started from now on are killed when this process exits."""
    job = HANDLE(_check_result(_kernel.CreateJobObjectW(None, None)))
    limits = (DWORD * 36)()  # JOBOBJECT_EXTENDED_LIMIT_INFORMATION of 64-bit Windows
    limits[4] = JOB_OBJECT_LIMIT_KILL_ON_JOB_CLOSE  # LimitFlags
    _check_result(_kernel.SetInformationJobObject(job, JOB_OBJECT_EXTENDED_LIMIT_INFORMATION, limits, sizeof(limits)))
    _check_result(_kernel.AssignProcessToJobObject(job, HANDLE(_kernel.GetCurrentProcess())))


# -- The machine -----------------------------------------------------------------------------------------


def next_hop(target: str) -> str:
    """Return the router on the way to an IPv4 address; "" for none. Sends nothing."""
    row = (DWORD * 14)()  # MIB_IPFORWARDROW, whose fourth field is the next hop
    failure = _library("iphlpapi").GetBestRoute(DWORD.from_buffer_copy(socket.inet_aton(target)), 0, row)
    return "" if failure or not row[3] else socket.inet_ntoa(bytes(DWORD(row[3])))


def is_metered() -> bool | None:
    """Return whether the connection is metered, or None if unknown, as before Windows 10 version 2004."""
    hint = (DWORD * 3)()  # NL_NETWORK_CONNECTIVITY_HINT, whose second field is the cost
    get_hint = getattr(_library("iphlpapi"), "GetNetworkConnectivityHint", None)
    # The cost is 1 for an unrestricted connection, 2 for a fixed data limit, and 3 for billing by the byte.
    return None if get_hint is None or get_hint(hint) else {1: False, 2: True, 3: True}.get(hint[1])


def seconds_since_input() -> float | None:
    """Return the seconds since the last key press or mouse movement in this session."""
    last_input = (DWORD * 2)(8)  # LASTINPUTINFO: its size, and the input's time in milliseconds, modulo 2**32
    if not _library("user32").GetLastInputInfo(last_input):
        return None
    return (_kernel.GetTickCount() - last_input[1]) % 2**32 / 1000


POWER_REQUEST_CONTEXT_SIMPLE_STRING, POWER_REQUEST_EXECUTION_REQUIRED = 1, 3


class _ReasonContext(ctypes.Structure):
    _fields_ = (("version", DWORD), ("flags", DWORD), ("reason", LPWSTR), ("rest_of_union", DWORD * 4))


@contextlib.contextmanager
def require_execution(reason: str) -> Iterator[None]:
    """Keep this process running in Modern Standby, which pauses desktop programs once the screen is off."""
    context = _ReasonContext(0, POWER_REQUEST_CONTEXT_SIMPLE_STRING, reason)
    request = _check_result(_kernel.PowerCreateRequest(byref(context)))
    try:
        _check_result(_kernel.PowerSetRequest(HANDLE(request), POWER_REQUEST_EXECUTION_REQUIRED))
        yield
    finally:
        _kernel.PowerClearRequest(HANDLE(request), POWER_REQUEST_EXECUTION_REQUIRED)
        close(request)


def has_modern_standby() -> bool:
    capabilities = (ctypes.c_ubyte * 128)()  # room for SYSTEM_POWER_CAPABILITIES, whose byte 20 is AoAc
    succeeded = _library("powrprof").GetPwrCapabilities(capabilities) & 0xFF  # it returns a single byte
    return bool(succeeded and capabilities[20])


def erase_from_command_line(words: Iterable[str]) -> None:
    """Overwrite these words with asterisks in this process's command line, where other programs read it."""
    _kernel.GetCommandLineW.restype = LPVOID
    address = _kernel.GetCommandLineW()
    line = ctypes.wstring_at(address).encode("utf-16-le", "surrogatepass")
    for word in words:
        encoded = word.encode("utf-16-le", "surrogatepass")
        line = line.replace(encoded, b"*\0" * (len(encoded) // 2))
    ctypes.memmove(address, line, len(line))
