#!/usr/bin/python3 -S
"""Stand-in for virsh. The domains are the XML files below its own directory, and their agent is that of the VM 100."""
import json
import os
import socket
import sys

os.chdir(os.path.dirname(__file__))
command = sys.argv[1]
if command == "list":
    for name in os.listdir("etc/libvirt/qemu" if "--all" in sys.argv else "run/libvirt/qemu"):
        print(name.removesuffix(".xml"))
    sys.exit()
agent_commands = {"domfsfreeze": "guest-fsfreeze-freeze", "domfsthaw": "guest-fsfreeze-thaw"}
request = json.loads(sys.argv[-1]) if command == "qemu-agent-command" else {"execute": agent_commands[command]}
agent = socket.socket(socket.AF_UNIX)
agent.connect("run/qemu-server/100.qga")
agent.settimeout(120)
agent.sendall(json.dumps({**request, "id": os.getpid()}).encode() + b"\n")
reply = next(line for line in agent.makefile(errors="ignore") if f'"id": {os.getpid()}' in line)
print(reply)
sys.exit(json.loads(reply).get("error"))
