"""Restrict webhook destinations to public or explicitly allowed IP addresses."""

from __future__ import annotations

import ipaddress
import socket
from dataclasses import dataclass
from typing import TYPE_CHECKING

from outbox_core.domain.errors import DefinitiveError
from outbox_core.webhook.verdict import NotDeliveredError

if TYPE_CHECKING:
    from collections.abc import Iterable

_Address = ipaddress.IPv4Address | ipaddress.IPv6Address
_Network = ipaddress.IPv4Network | ipaddress.IPv6Network

_BLOCKED_NETWORKS = (
    ipaddress.ip_network("192.0.0.0/24"),  # IETF protocol assignments, also used for cloud metadata.
    ipaddress.ip_network("168.63.129.16/32"),  # Azure platform services, on a public address.
    ipaddress.ip_network("64:ff9b:1::/48"),  # Local-use NAT64, which can map to any address.
)
_NAT64 = ipaddress.ip_network("64:ff9b::/96")


@dataclass(frozen=True, slots=True)
class Allowed:
    """The allowlist of non-public hosts and networks."""

    hosts: frozenset[str]
    networks: tuple[_Network, ...]

    @classmethod
    def of(cls, names: Iterable[str]) -> Allowed:
        """Split the setting into networks and host names."""
        hosts, networks = set[str](), list[_Network]()
        for name in names:
            try:
                networks.append(ipaddress.ip_network(name, strict=False))
            except ValueError:
                hosts.add(name.casefold())
        return cls(frozenset(hosts), tuple(networks))

    def permits(self, host: str, address: str) -> bool:
        """Return whether connecting to this host at this IP address is allowed."""
        if host.casefold() in self.hosts:
            return True
        ip = ipaddress.ip_address(address)
        return all(
            _is_public(destination)
            or any(destination.version == network.version and destination in network for network in self.networks)
            for destination in _destinations(ip)
        )


def addresses_of(host: str, port: int, allowed: Allowed) -> list[str]:
    """Resolve a host once and return its permitted IP addresses.

    Raises NotDeliveredError if resolution fails, or DefinitiveError if no address is permitted.
    """
    try:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:
        raise NotDeliveredError(f"{host} does not resolve: {error}") from None
    addresses = list(dict.fromkeys(str(info[4][0]) for info in found))
    permitted = [address for address in addresses if allowed.permits(host, address)]
    if not permitted:
        raise DefinitiveError(
            f"{host} is at {', '.join(addresses[:3])}, which is not public; to allow it, add the host or network to "
            "OUTBOX_WEBHOOK_ALLOW_PRIVATE"
        )
    return permitted


def _is_public(ip: _Address) -> bool:
    return (
        ip.is_global
        and not ip.is_multicast
        and not any(ip.version == network.version and ip in network for network in _BLOCKED_NETWORKS)
    )


def _destinations(ip: _Address) -> list[_Address]:
    """Return the addresses a packet may reach, including IPv4 addresses embedded in an IPv6 address."""
    if isinstance(ip, ipaddress.IPv4Address):
        return [ip]
    if ip.ipv4_mapped is not None:
        return [ip.ipv4_mapped]
    if ip in _NAT64:
        return [ipaddress.IPv4Address(int(ip) & 0xFFFFFFFF)]
    embedded = [ip.sixtofour] if ip.sixtofour is not None else list(ip.teredo or ())
    return [ip, *embedded]
