name: Bug report
description: Luna has lost data, hung, reported something untrue, or failed in another way
labels: [bug]
body:
  - type: markdown
    attributes:
      value: |
        If VMs are down now, begin with `docs/troubleshooting.md`.

        **This report is public.** The output that it asks for contains the names of hosts and VMs, and addresses. Replace whatever you must keep private.
  - type: textarea
    id: problem
    attributes:
      label: What happened, and what did you expect?
      description: Include the commands that you ran, their messages, and the time.
    validations:
      required: true
  - type: textarea
    id: versions
    attributes:
      label: Versions
      description: The output of `luna --version; uname -r`, from each host if they differ
      render: text
    validations:
      required: true
  - type: input
    id: environment
    attributes:
      label: Platform and storage
      placeholder: three hosts with Debian 13 and libvirt, iSCSI with two paths to TrueNAS 25.10
    validations:
      required: true
  - type: textarea
    id: state
    attributes:
      label: State of the cluster
      description: The output of `luna status; luna doctor; luna events /srv/vms` (your mount point), as root on a host that still works
      render: text
  - type: textarea
    id: log
    attributes:
      label: Log of the affected host
      description: The lines of `journalctl -t luna` and `journalctl -k` from shortly before the problem. Without systemd, Luna's log is in `/run/luna`.
      render: text
