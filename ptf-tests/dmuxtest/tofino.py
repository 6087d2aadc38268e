"""The Tofino program in Stratum's format, as lib/p4rt/src/tofino.rs describes it."""

from pathlib import Path

PIPES = bytes(range(4))


def message(*fields: bytes) -> bytes:
    """A Protobuf message whose fields are numbered from 1, and all have a length."""
    encoded = bytearray()
    for number, value in enumerate(fields, 1):
        encoded.append(number << 3 | 2)
        length = len(value)
        while length > 0x7F:
            encoded.append(length & 0x7F | 0x80)
            length >>= 7
        encoded += bytes([length]) + value
    return bytes(encoded)


def device_config(prefix: str) -> bytes:
    bfrt, context, binary = (Path(f"{prefix}.{e}").read_bytes() for e in ("bfrt.json", "context.json", "tofino.bin"))
    return message(b"gateway", bfrt, message(b"pipe", context, binary, PIPES))
