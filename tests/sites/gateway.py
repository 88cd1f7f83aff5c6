"""A router's UPnP service, for a router of the laboratory: ``gateway.py LAN_IP PUBLIC_IP [QUIRK]``.

It forwards ports by nftables, and prints each request that changes one. With the quirk ``taken``
it refuses the port that the peer itself listens on, with ``permanent`` all leases that end.
"""

import re
import socket
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

SSDP = ("239.255.255.250", 1900)
HTTP_PORT = 5000
DEVICE = "urn:schemas-upnp-org:device:InternetGatewayDevice:1"
SERVICE = "urn:schemas-upnp-org:service:WANIPConnection:1"
COMMON = "urn:schemas-upnp-org:service:WANCommonInterfaceConfig:1"
DESCRIPTION = (
    "<root><device><deviceType>{}</deviceType><serviceList>{}</serviceList></device></root>".format(
        DEVICE,
        "".join(
            f"<service><serviceType>{each}</serviceType><controlURL>/control</controlURL></service>"
            for each in (COMMON, SERVICE)
        ),
    )
)


def answer_searches(lan_ip: str, listener: socket.socket) -> None:
    answer = (
        f"HTTP/1.1 200 OK\r\nST: {DEVICE}\r\nUSN: uuid:laboratory::{DEVICE}\r\n"
        f"LOCATION: http://{lan_ip}:{HTTP_PORT}/\r\n\r\n"
    )
    while True:
        listener.sendto(answer.encode(), listener.recvfrom(2048)[1])


class Control(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.reply(200, DESCRIPTION)

    def do_POST(self) -> None:
        action = self.headers["SOAPAction"].strip('"').partition("#")[2]
        body = self.rfile.read(int(self.headers["Content-Length"])).decode()
        values = dict(re.findall(r"<New(\w+)>([^<]*)<", body))
        if action == "AddPortMapping":
            self.add(values)
        elif action == "DeletePortMapping":
            subprocess.run(["nft", "flush chain ip translation inbound"], check=True)
            print("delete", values["ExternalPort"], flush=True)
            self.reply(200, "")
        else:
            self.reply(
                200,
                "<NewConnectionStatus>Connected</NewConnectionStatus>"
                f"<NewExternalIPAddress>{sys.argv[2]}</NewExternalIPAddress>",
            )

    def add(self, values: dict[str, str]) -> None:
        port, lease = values["ExternalPort"], values["LeaseDuration"]
        if "taken" in sys.argv and port == values["InternalPort"]:
            self.reply(500, "<errorCode>718</errorCode>")
        elif "permanent" in sys.argv and lease != "0":
            self.reply(500, "<errorCode>725</errorCode>")
        else:
            target = f"{values['InternalClient']}:{values['InternalPort']}"
            rule = f"add rule ip translation inbound iifname eth0 tcp dport {port} dnat to {target}"
            subprocess.run(["nft", rule], check=True)
            print("add", port, lease, flush=True)
            self.reply(200, "")

    def reply(self, status: int, text: str) -> None:
        body = f"<?xml version='1.0'?><Envelope>{text}</Envelope>".encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *arguments: object) -> None:
        pass


def main(lan_ip: str) -> None:
    listener = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    listener.bind(SSDP)
    membership = socket.inet_aton(SSDP[0]) + socket.inet_aton(lan_ip)
    listener.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, membership)
    threading.Thread(target=answer_searches, args=(lan_ip, listener), daemon=True).start()
    server = HTTPServer((lan_ip, HTTP_PORT), Control)
    print("up", flush=True)
    server.serve_forever()


if __name__ == "__main__":
    main(sys.argv[1])
