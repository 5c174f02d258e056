"""Parses numbers with units, such as sizes, bandwidths and durations."""

import re
import unicodedata

MAX_BITS_PER_SECOND = 10**18
MAX_SECONDS = 86_400

_QUANTITY = re.compile(r"([\d.,]+)([eE][+-]?\d+)?\s*(\D*)")
_PREFIXES = {"": 1, "k": 10**3, "m": 10**6, "g": 10**9, "t": 10**12}
_RATES = {
    prefix + unit: size for prefix, size in _PREFIXES.items() for unit in ("bit", "bit/s", "bits/s", "bps", "b/s")
}
_TIMES = {"s": 1.0, "ms": 1e-3, "us": 1e-6, "μs": 1e-6, "ns": 1e-9}


def quantity(text: str) -> tuple[float, str] | None:
    """Split text such as ``1.5 GiB``, ``1,5x`` or ``1,024.0 MiB`` into number and unit; None if it has another form.

    Raises:
        ValueError: A comma could be a decimal mark as well as a thousands separator.
    """
    match = _QUANTITY.fullmatch(unicodedata.normalize("NFKC", text).removeprefix("\ufeff").strip())
    if match is None:
        return None
    digits, exponent, unit = match.groups("")
    grouped = re.fullmatch(r"[1-9]\d{0,2}(,\d{3})+(\.\d*)?", digits)
    if grouped and digits.count(",") == 1 and "." not in digits:
        readings = f"{digits.replace(',', '')} or {digits.replace(',', '.')}"
        raise ValueError(f"the comma in {text!r} is ambiguous: write {readings}")
    try:
        return float(digits.replace(",", "" if grouped else ".") + exponent), unit
    except ValueError:
        return None


def bits_per_second(rate: str) -> int:
    """Parse a rate such as ``500mbit``, ``1 Gbit/s`` or ``500Mbps``.

    Raises:
        ValueError: The text is not a rate, could mean bytes, or is above the limit.
    """
    number, unit = quantity(rate) or (0.0, "")
    if unit.endswith(("Bps", "B/s", "B/S")):
        raise ValueError(f"the bandwidth {rate!r} could mean bytes or bits: give it in bits, as 500 Mbit/s")
    bits = number * _RATES.get(unit.lower(), 0)
    if not bits > 0.5:
        raise ValueError(f"the bandwidth {rate!r} makes no sense: give a number with kbit, mbit or gbit, as 500mbit")
    if bits > MAX_BITS_PER_SECOND:
        raise ValueError(f"the bandwidth {rate!r} is too high: the limit is {MAX_BITS_PER_SECOND:.0e} bit/s")
    return round(bits)


def seconds_in(time: str) -> float:
    """Parse a time such as ``1ms``, ``0.1 ms`` or ``100µs``.

    Raises:
        ValueError: The text is not a duration, or is above the limit.
    """
    number, unit = quantity(time) or (0.0, "")
    if unit.lower() not in _TIMES:
        raise ValueError(f"the time {time!r} makes no sense: give a number with s, ms, us or ns, as 1ms")
    seconds = number * _TIMES[unit.lower()]
    if seconds > MAX_SECONDS:
        raise ValueError(f"the time {time!r} is too long: the limit is {MAX_SECONDS} s")
    return seconds
