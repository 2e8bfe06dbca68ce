"""Stands in for sm's constants for VHD files."""

LOCK_TYPE_SR = "sr"
VDI_TYPE_VHD = "vhd"
