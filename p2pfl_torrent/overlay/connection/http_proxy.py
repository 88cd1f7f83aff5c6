"""Opens tunnels through the proxy in ``HTTPS_PROXY``, by HTTP's method CONNECT."""

import errno
import re
from base64 import b64encode
from contextlib import suppress
from dataclasses import dataclass, field
from http import HTTPStatus
from ipaddress import ip_address, ip_network
from urllib.parse import unquote, urlsplit
from urllib.request import getproxies_environment

import h11
import trio

from p2pfl_torrent.overlay.connection.dialing import DialError
from p2pfl_torrent.overlay.identify import AGENT

MAX_RESPONSE = 16 << 10
"""Bytes of the proxy's answer."""

_DEFAULT_PORTS = {"http": 80, "https": 443}
_TARGET_REFUSED = (500, 502, 503)  # proxies differ in the status by which they report that
_LOGINS = ("Basic", "Digest", "NTLM", "Negotiate")
_PROXY = re.compile(r"(?:(?P<scheme>\w+)://)?(?:(?P<login>.*)@)?(?P<place>.*)", re.DOTALL)


@dataclass(frozen=True, slots=True)
class Proxy:
    """An HTTP proxy.

    Attributes:
        uses_tls: whether the connection to the proxy itself is encrypted.
        credentials: ``user:password``, or empty.
    """

    host: str
    port: int
    uses_tls: bool = False
    credentials: str = field(default="", repr=False)

    def __str__(self) -> str:
        return f"the proxy {authority(self.host, self.port)} (HTTPS_PROXY)"


def authority(host: str, port: int) -> str:
    """Return a host and port as they are written in URLs."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def proxy_for(host: str, port: int) -> Proxy | None:
    """Return the proxy that the environment names for a host; None to connect directly.

    This machine itself, and hosts in ``NO_PROXY``, are always reached directly.

    Raises:
        DialError: ``HTTPS_PROXY`` is malformed.
    """
    variables = getproxies_environment()
    exceptions = ["localhost", "127.0.0.0/8", "::1", *variables.get("no", "").split(",")]
    host = host.lower().rstrip(".")
    if "https" not in variables or any(_matches(one.strip(), host, port) for one in exceptions):
        return None
    return _parse_proxy(variables["https"].strip())


def _matches(exception: str, host: str, port: int) -> bool:
    """Whether an entry of ``NO_PROXY`` covers a host: a subnet, a domain, or ``*``."""
    with suppress(ValueError):
        return ip_address(host) in ip_network(exception, strict=False)
    domain = exception.lower().lstrip("*.")
    names = (f".{host}", f".{authority(host, port)}")
    return exception == "*" or (bool(domain) and any(one.endswith(f".{domain}") for one in names))


def _parse_proxy(text: str) -> Proxy:
    # The login is cut off first: for urlsplit, a # or / in a password would end the host's name.
    parts = _PROXY.fullmatch(text)
    assert parts is not None
    scheme, (user, _, password) = parts["scheme"] or "http", (parts["login"] or "").partition(":")
    with suppress(ValueError):
        url = urlsplit(f"{scheme}://{parts['place']}")
        if url.scheme in _DEFAULT_PORTS and url.hostname:
            login = f"{unquote(user)}:{unquote(password)}" if user else ""
            port = url.port or _DEFAULT_PORTS[url.scheme]
            return Proxy(url.hostname, port, url.scheme == "https", login)
    # The value is not repeated, since it may contain a password.
    raise DialError("HTTPS_PROXY is not an HTTP proxy: write it like http://proxy.example.org:3128")


async def open_tunnel(stream: trio.abc.Stream, proxy: Proxy, target: str) -> None:
    """Ask a proxy to connect a stream to ``target``, a host and port. The client must send first.

    Raises:
        ConnectionRefusedError: the target may have refused the proxy.
        DialError: the proxy refused, or did not answer in HTTP.
        trio.BrokenResourceError: the stream failed.
    """
    headers = [("Host", target), ("User-Agent", AGENT)]
    if proxy.credentials:
        login = b64encode(proxy.credentials.encode(errors="surrogateescape")).decode()
        headers.append(("Proxy-Authorization", f"Basic {login}"))
    http = h11.Connection(h11.CLIENT)
    try:
        request = h11.Request(method="CONNECT", target=target, headers=headers)
        await stream.send_all(http.send(request) + http.send(h11.EndOfMessage()))
        answer = await _receive_answer(stream, http)
    except h11.ProtocolError as error:
        raise DialError(f"{proxy} does not answer like an HTTP proxy") from error
    if answer.status_code >= HTTPStatus.MULTIPLE_CHOICES:
        reason = f"{proxy} {_describe_refusal(answer, target)}"
        if answer.status_code in _TARGET_REFUSED:
            raise ConnectionRefusedError(errno.ECONNREFUSED, reason)
        raise DialError(reason)


def _describe_refusal(answer: h11.Response, target: str) -> str:
    status = answer.status_code
    if status == HTTPStatus.PROXY_AUTHENTICATION_REQUIRED:
        offers = b",".join(value for name, value in answer.headers if name == b"proxy-authenticate")
        logins = [name for name in _LOGINS if re.search(rf"(?i)(^|,)\s*{name}\b".encode(), offers)]
        if logins and "Basic" not in logins:
            return (
                f"wants a login by {' or '.join(logins)}, and only Basic is supported: ask its "
                "staff for that, or use a local proxy that logs in for you"
            )
        return "wants a valid login: write it like http://USER:PASSWORD@HOST:PORT, with %25 for a %"
    if status >= HTTPStatus.INTERNAL_SERVER_ERROR:
        return (
            f"cannot reach {target} (status {status}): check the address, and whether that node is "
            "running"
        )
    return (
        f"does not connect to {target} (status {status}): check the address, and ask the proxy's "
        "staff whether it is allowed"
    )


async def _receive_answer(stream: trio.abc.Stream, http: h11.Connection) -> h11.Response:
    remaining = MAX_RESPONSE
    while not isinstance(event := http.next_event(), h11.Response):
        if event is h11.NEED_DATA and remaining:
            data = await stream.receive_some(remaining)
            remaining -= len(data)
            http.receive_data(bytes(data))
        elif not isinstance(event, h11.InformationalResponse):
            raise h11.RemoteProtocolError("the response is too long, or incomplete")
    return event
