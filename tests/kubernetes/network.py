"""The network of a cluster: a bridge, a network namespace for each pod, DNS, and the addresses of Services.

Invariant: it runs in a network namespace without a route out, so no packet reaches the host or another machine.
"""

import contextlib
import itertools
import socket
import struct
import subprocess
import threading
from collections.abc import Callable

# Reserved for documentation.
SUBNET = "192.0.2"
NODE = f"{SUBNET}.1"
DNS_HEADER_BYTES = 12
DNS_TYPE_A = 1
DNS_RESPONSE = 0x8580
DNS_NO_SUCH_NAME = 3


def ip(*commands: str, namespace: str | None = None) -> None:
    inside = ["nsenter", f"--net=/run/netns/{namespace}"] if namespace else []
    subprocess.run([*inside, "ip", "-batch", "-"], input="\n".join(commands) + "\n", text=True, check=True)


def background(work: Callable[[], None]) -> None:
    threading.Thread(target=work, daemon=True).start()


class Network:
    def __init__(self, resolve: Callable[[str], list[str]]) -> None:
        self.resolve = resolve
        self.hosts = itertools.count(2)
        # Without a MAC address of its own, a bridge takes that of a port, and changes it as pods come and go.
        ip("link add node address 02:00:00:00:00:01 type bridge", f"address add {NODE}/24 dev node")
        ip("link set lo up", "link set node up")
        self.dns = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self.dns.bind((NODE, 53))
        background(self.serve_dns)

    def attach(self) -> tuple[str, str]:
        """Makes a pod's namespace, and returns its name and address. No address is given twice."""
        host = next(self.hosts)
        name, address = f"pod{host}", f"{SUBNET}.{host}"
        ip(f"netns add {name}", f"link add {name} type veth peer name eth0 netns {name}")
        ip(f"link set {name} master node up")
        ip("link set lo up", f"address add {address}/24 dev eth0", "link set eth0 up", namespace=name)
        return name, address

    def detach(self, name: str) -> None:
        """Afterwards the pod's address is silent: it does not even refuse connections."""
        ip(f"link delete {name}", f"netns delete {name}")

    def add_service(self, endpoints: dict[int, Callable[[], list[tuple[str, int]]]]) -> str:
        """Returns an address whose ports forward each connection to one of their endpoints."""
        address = f"{SUBNET}.{next(self.hosts)}"
        ip(f"address add {address}/32 dev node")
        for port, find in endpoints.items():
            forward(socket.create_server((address, port)), find)
        return address

    def serve_dns(self) -> None:
        while True:
            query, client = self.dns.recvfrom(512)
            labels, at = [], DNS_HEADER_BYTES
            while length := query[at]:
                labels.append(query[at + 1 : at + 1 + length].decode().lower())
                at += 1 + length
            addresses = self.resolve(".".join(labels))
            flags = DNS_RESPONSE if addresses else DNS_RESPONSE | DNS_NO_SUCH_NAME
            if struct.unpack_from("!H", query, at + 1)[0] != DNS_TYPE_A:
                addresses = []
            response = query[:2] + struct.pack("!5H", flags, 1, len(addresses), 0, 0)
            response += query[DNS_HEADER_BYTES : at + 5]
            for address in addresses:
                # The name is a pointer to that in the question.
                record = struct.pack("!3HIH", 0xC000 | DNS_HEADER_BYTES, DNS_TYPE_A, 1, 0, 4)
                response += record + socket.inet_aton(address)
            with contextlib.suppress(OSError):
                self.dns.sendto(response, client)


def forward(listener: socket.socket, find: Callable[[], list[tuple[str, int]]]) -> None:
    def accept() -> None:
        for turn in itertools.count():
            client, _ = listener.accept()
            found = find()
            if found:
                threading.Thread(target=relay, args=(client, found[turn % len(found)]), daemon=True).start()
            else:
                client.close()

    background(accept)


def relay(client: socket.socket, endpoint: tuple[str, int]) -> None:
    def copy(source: socket.socket, sink: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while chunk := source.recv(65536):
                sink.sendall(chunk)
        with contextlib.suppress(OSError):
            sink.shutdown(socket.SHUT_WR)

    with client, contextlib.suppress(OSError), socket.create_connection(endpoint) as server:
        upstream = threading.Thread(target=copy, args=(client, server), daemon=True)
        upstream.start()
        copy(server, client)
        upstream.join()
