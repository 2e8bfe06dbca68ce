name: Array report
description: Send us the result of luna certify on your array, whatever its verdict
title: "Array report: "
labels: [array report]
body:
  - type: markdown
    attributes:
      value: |
        Run this on two or more hosts that share an empty LUN. It takes ten minutes, and puts the array under load; `docs/certify.md` has the details.

        ```
        luna certify /dev/mapper/WWID --hosts 2 --report array.json
        ```

        The file contains no host names, LUN names, addresses or serial numbers.
  - type: input
    id: array
    attributes:
      label: Array
      description: Vendor, model and software version, which the LUN itself often reports only in part
    validations:
      required: true
  - type: dropdown
    id: transport
    attributes:
      label: Transport
      options: [iSCSI, Fibre Channel, SAS, NVMe/TCP, NVMe/FC, NVMe/RDMA, other]
    validations:
      required: true
  - type: input
    id: hosts
    attributes:
      label: Operating system of the hosts
      placeholder: Proxmox VE 9.2
    validations:
      required: true
  - type: textarea
    id: report
    attributes:
      label: Content of array.json
      description: The file of any one host is enough.
      render: json
    validations:
      required: true
  - type: textarea
    id: notes
    attributes:
      label: Anything else
      description: >-
        For example, the host type that is set on the array, or what you did in the manual steps. If the verdict is `incomplete`, add the last line
        that each host has printed, because the file does not say why the run stopped. That line can contain names and addresses.
