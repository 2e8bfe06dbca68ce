"""The part of the Protocol Buffers encoding that CSI uses: integers, strings, nested messages and maps of strings."""

from collections import defaultdict
from io import BytesIO

VARINT = 0
LENGTH_DELIMITED = 2


def varint(value):
    return bytes([value]) if value < 0x80 else bytes([value & 0x7F | 0x80]) + varint(value >> 7)


def field(number, value):
    """Encodes one field. A message is the concatenation of its fields."""
    if isinstance(value, int):
        return varint(number << 3 | VARINT) + varint(value)
    if isinstance(value, str):
        return field(number, value.encode())
    if isinstance(value, dict):
        return b"".join(field(number, field(1, key) + field(2, text)) for key, text in value.items())
    return varint(number << 3 | LENGTH_DELIMITED) + varint(len(value)) + value


def read_varint(stream):
    byte = ord(stream.read(1))
    return byte if byte < 0x80 else byte & 0x7F | read_varint(stream) << 7


def decode(message):
    """Returns the list of values for each field number."""
    fields = defaultdict(list)
    stream = BytesIO(message)
    while stream.tell() < len(message):
        tag = read_varint(stream)
        value = read_varint(stream)
        fields[tag >> 3].append(stream.read(value) if tag & 7 == LENGTH_DELIMITED else value)
    return fields


def decode_map(entries):
    return {entry[1][0].decode(): b"".join(entry[2]).decode() for entry in map(decode, entries)}
