"""relay.py SECONDS LUNA ARGUMENT...: runs a successor, and kills it after this time or when it asks for the commit."""

import select
import socket
import subprocess
import sys
import time

supervisor = socket.socket(fileno=0)
message, descriptors, _, _ = socket.recv_fds(supervisor, 1 << 16, 253)
ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
socket.send_fds(ours, [message], descriptors)
successor = subprocess.Popen(sys.argv[2:], stdin=theirs.fileno())
deadline = time.monotonic() + float(sys.argv[1])
while select.select([ours], [], [], max(0, deadline - time.monotonic()))[0]:
    message = ours.recv(1 << 16)
    if b"Needs" not in message:
        break
    supervisor.send(message)
successor.kill()
successor.wait()
