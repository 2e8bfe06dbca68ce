<?xml version="1.0" encoding="utf-8"?>
<service>
  <short>Luna</short>
  <description>Lock and membership messages between the hosts of a Luna volume.</description>
  <port protocol="tcp" port="7450-7469"/>
</service>
