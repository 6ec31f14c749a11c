"""A STUN server for the namespaces of `homes`. It shares no code with the client."""

import socket
import sys

if __name__ == "__main__":
    with socket.socket(type=socket.SOCK_DGRAM) as server:
        server.bind((sys.argv[1], 3478))
        while True:
            request, (host, port) = server.recvfrom(1500)
            plain = port.to_bytes(2) + socket.inet_aton(host)
            masked = bytes(a ^ b for a, b in zip(plain, request[4:6] + request[4:8], strict=True))
            header = bytes.fromhex("0101000c") + request[4:20]
            server.sendto(header + bytes.fromhex("002000080001") + masked, (host, port))
