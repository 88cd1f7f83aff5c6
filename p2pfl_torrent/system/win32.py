"""Calls of Windows for which Python has no function. They raise OSError if they fail."""

import ctypes
import msvcrt
import os
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from ctypes import wintypes

assert sys.platform == "win32"

_GENERIC_READ, _GENERIC_WRITE, _DELETE = 0x8000_0000, 0x4000_0000, 0x1_0000
_SHARE_READ_WRITE_DELETE = 7
_CREATE_NEW, _OPEN_EXISTING, _OPEN_ALWAYS = 1, 3, 4
_ATTRIBUTE_NORMAL, _DELETE_ON_CLOSE = 0x80, 0x0400_0000
_INVALID_HANDLE = wintypes.HANDLE(-1).value
_TOKEN_QUERY = 8
_TOKEN_USER = 1
_DACL_INFORMATION = 4
_SDDL_REVISION = 1
_FSCTL_SET_SPARSE = 0x9_00C4

# In SDDL: everyone, authenticated users, users, interactive users, guests, and domain users.
_OTHER_USERS = frozenset({"WD", "AU", "BU", "IU", "BG", "DU"})

# Instances of our own, since the types of results set here would apply to other libraries, too.
_kernel = ctypes.WinDLL("kernel32", use_last_error=True)
_security = ctypes.WinDLL("advapi32", use_last_error=True)
_winsock = ctypes.WinDLL("ws2_32", use_last_error=True)
_kernel.CreateFileW.restype = wintypes.HANDLE
_kernel.ReOpenFile.restype = wintypes.HANDLE
_kernel.GetCurrentProcess.restype = wintypes.HANDLE


class _SecurityAttributes(ctypes.Structure):
    _fields_ = (
        ("length", wintypes.DWORD),
        ("descriptor", wintypes.LPVOID),
        ("is_inherited", wintypes.BOOL),
    )


def _last_error(path: str | None = None) -> OSError:
    code = ctypes.get_last_error()
    return OSError(None, ctypes.FormatError(code).rstrip(". "), path, code)


def _check(has_succeeded: int, path: str | None = None) -> None:
    if not has_succeeded:
        raise _last_error(path)


def _create_file(
    path: str, access: int, disposition: int, flags: int, security: _SecurityAttributes | None
) -> int:
    handle: int = _kernel.CreateFileW(
        path,
        wintypes.DWORD(access),
        _SHARE_READ_WRITE_DELETE,
        None if security is None else ctypes.byref(security),
        disposition,
        wintypes.DWORD(flags),
        None,
    )
    _check(handle != _INVALID_HANDLE, path)
    return handle


def open_shared(path: str, flags: int, *, is_private: bool) -> int:
    """Open a file as ``os.open`` does, but so that it can be renamed while it is open or mapped."""
    access = _GENERIC_WRITE if flags & os.O_WRONLY else _GENERIC_READ
    if flags & os.O_RDWR:
        access |= _GENERIC_WRITE
    disposition = _OPEN_EXISTING
    if flags & os.O_CREAT:
        disposition = _CREATE_NEW if flags & os.O_EXCL else _OPEN_ALWAYS
    if is_private:
        with _only_this_user() as security:
            handle = _create_file(path, access, disposition, _ATTRIBUTE_NORMAL, security)
    else:
        handle = _create_file(path, access, disposition, _ATTRIBUTE_NORMAL, None)
    descriptor = _descriptor(handle, flags & os.O_APPEND)
    if flags & os.O_TRUNC:
        try:
            os.ftruncate(descriptor, 0)
        except OSError:
            os.close(descriptor)
            raise
    return descriptor


def reopen_for_reading(descriptor: int) -> int:
    """Return another descriptor of an open file, with an offset of its own."""
    original = wintypes.HANDLE(msvcrt.get_osfhandle(descriptor))
    handle = _kernel.ReOpenFile(
        original, wintypes.DWORD(_GENERIC_READ), _SHARE_READ_WRITE_DELETE, 0
    )
    _check(handle != _INVALID_HANDLE)
    return _descriptor(handle, os.O_RDONLY)


def _descriptor(handle: int, flags: int) -> int:
    try:
        return msvcrt.open_osfhandle(handle, os.O_NOINHERIT | flags)
    except OSError:
        _kernel.CloseHandle(wintypes.HANDLE(handle))
        raise


def make_sparse(descriptor: int) -> None:
    """Let a file have gaps that are not filled with zeros, if its drive supports that."""
    file, returned = wintypes.HANDLE(msvcrt.get_osfhandle(descriptor)), wintypes.DWORD()
    _kernel.DeviceIoControl(file, _FSCTL_SET_SPARSE, None, 0, None, 0, ctypes.byref(returned), None)


def delete_when_closed(path: str) -> None:
    """Delete a file as soon as no process has it open or mapped."""
    handle = _create_file(path, _DELETE, _OPEN_EXISTING, _DELETE_ON_CLOSE, None)
    _kernel.CloseHandle(wintypes.HANDLE(handle))


@contextmanager
def _only_this_user() -> Iterator[_SecurityAttributes]:
    """Yield the attributes of a file that inherits no rights, and gives all to this user."""
    descriptor = wintypes.LPVOID()
    _check(
        _security.ConvertStringSecurityDescriptorToSecurityDescriptorW(
            f"D:P(A;;FA;;;{user_id()})", _SDDL_REVISION, ctypes.byref(descriptor), None
        )
    )
    try:
        yield _SecurityAttributes(ctypes.sizeof(_SecurityAttributes), descriptor, False)
    finally:
        _kernel.LocalFree(descriptor)


def user_id() -> str:
    """Return the security identifier of this process's user, as text."""
    process, token = wintypes.HANDLE(_kernel.GetCurrentProcess()), wintypes.HANDLE()
    _check(_security.OpenProcessToken(process, _TOKEN_QUERY, ctypes.byref(token)))
    try:
        user, size = (wintypes.LPVOID * 32)(), wintypes.DWORD()  # begins with the identifier
        _check(
            _security.GetTokenInformation(
                token, _TOKEN_USER, user, ctypes.sizeof(user), ctypes.byref(size)
            )
        )
    finally:
        _kernel.CloseHandle(token)
    text = wintypes.LPWSTR()
    _check(_security.ConvertSidToStringSidW(wintypes.LPVOID(user[0]), ctypes.byref(text)))
    return _take_text(text)


def other_users_with_access(path: str) -> set[str]:
    """Return the large groups, such as all users, to which a file's access list gives any right."""
    size = wintypes.DWORD()
    _security.GetFileSecurityW(path, _DACL_INFORMATION, None, 0, ctypes.byref(size))
    if not size.value:  # a drive without access lists
        return set()
    descriptor, text = ctypes.create_string_buffer(size.value), wintypes.LPWSTR()
    _check(
        _security.GetFileSecurityW(path, _DACL_INFORMATION, descriptor, size, ctypes.byref(size)),
        path,
    )
    _check(
        _security.ConvertSecurityDescriptorToStringSecurityDescriptorW(
            descriptor, _SDDL_REVISION, _DACL_INFORMATION, ctypes.byref(text), None
        )
    )
    return set(re.findall(r"\(A;[^)]*;([^;)]+)\)", _take_text(text))) & _OTHER_USERS


def _take_text(text: wintypes.LPWSTR) -> str:
    """Return a text that Windows has allocated, and free it."""
    value = text.value or ""
    _kernel.LocalFree(text)
    return value


def receive_into(socket: int, buffer: memoryview) -> int:
    """Receive from the socket with this number, which ``os.read`` does not take."""
    count: int = _winsock.recv(wintypes.HANDLE(socket), _pointer(buffer), len(buffer), 0)
    _check(count >= 0)
    return count


def send(socket: int, data: memoryview) -> int:
    """Send to the socket with this number."""
    count: int = _winsock.send(wintypes.HANDLE(socket), _pointer(data), len(data), 0)
    _check(count >= 0)
    return count


def _pointer(buffer: memoryview) -> object:
    """Return a pointer to the first byte of a buffer that is writable and not empty."""
    return ctypes.byref(ctypes.c_char.from_buffer(buffer))


def is_pipe_readable(descriptor: int) -> bool:
    """Whether a read of a pipe returns at once: it has bytes, or its other end is closed."""
    pipe, count = wintypes.HANDLE(msvcrt.get_osfhandle(descriptor)), wintypes.DWORD()
    has_succeeded = _kernel.PeekNamedPipe(pipe, None, 0, None, ctypes.byref(count), None)
    return not has_succeeded or count.value > 0
