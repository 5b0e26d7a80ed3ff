"""Converts between units of one quantity, so that a column may mix 900 g and 1.2 kg."""

from functools import lru_cache

_PREFIXES = {"n": 1e-9, "μ": 1e-6, "u": 1e-6, "m": 1e-3, "c": 1e-2, "d": 0.1, "": 1.0, "k": 1e3, "M": 1e6, "G": 1e9}
_DAY_S = 86_400.0


def _with_prefixes(*symbols: str) -> dict[str, float]:
    """Return the relative size of each unit symbol with each SI prefix, such as {"mg": 1e-3, "g": 1.0, ...}."""
    # These units get no mega or giga prefix, because users write ML and Mg when they mean ml and mg.
    largest_prefix_factor = 1e3 if symbols[0] in ("g", "l", "m", "s", "mol") else 1e9
    return {
        prefix + symbol: size
        for symbol in symbols
        for prefix, size in _PREFIXES.items()
        if size <= largest_prefix_factor
    }


def _with_synonyms(sizes: dict[str, float]) -> dict[str, float]:
    """Expand keys that list several names, such as "lb lbs pound", into one entry per name."""
    return {name: size for names, size in sizes.items() for name in names.split()}


# One table per physical quantity, with the relative size of each unit. "m" is both metre and minute, so a conversion
# uses the table that contains both of its units.
_QUANTITIES = (
    # Plain counts, such as 12k or 3 million.
    {"": 1.0, "k": 1e3, "K": 1e3, "M": 1e6, "B": 1e9, "bn": 1e9, "thousand": 1e3, "million": 1e6, "billion": 1e9},
    _with_prefixes("g")
    | _with_synonyms(
        {"gram": 1, "kilo kilogram": 1e3, "t": 1e6, "mcg": 1e-6, "lb lbs pound": 453.59237, "oz": 28.349523125}
    ),
    _with_prefixes("m")
    | _with_synonyms({"metre meter": 1, "in inch \" ''": 0.0254, "ft feet '": 0.3048, "mi mile": 1609.344}),
    _with_prefixes("l", "L") | {"cc": 1e-3, "litre": 1, "liter": 1},
    _with_prefixes("s")
    | _with_synonyms({"sec second": 1, "m min minute": 60, "h hr hour": 3600, "d day": _DAY_S})
    | _with_synonyms({"w wk week": 7 * _DAY_S, "mo month": 30.4375 * _DAY_S, "y yr year": 365.25 * _DAY_S}),
    _with_prefixes("W") | {"hp": 745.7, "bhp": 745.7, "PS": 735.5},
    {"B": 1.0, "kB": 1e3, "MB": 1e6, "GB": 1e9, "TB": 1e12},
    {"m/s": 3.6, "km/h": 1.0, "kph": 1.0, "mph": 1.609344},
    *map(_with_prefixes, ("Wh", "V", "A", "Ah", "Hz", "J", "N", "Pa", "bar", "cal", "mol")),
)


@lru_cache(maxsize=1024)
def conversion_factor(unit: str, target: str) -> float | None:
    """Return the factor that converts a value from `unit` to `target`, or None if no conversion is known."""
    for sizes in _QUANTITIES:
        size = _unit_size(unit, sizes)
        target_size = _unit_size(target, sizes)
        if size and target_size:
            return size / target_size
    return 1.0 if _normalise_unit(unit) == _normalise_unit(target) else None


def _unit_size(unit: str, sizes: dict[str, float]) -> float | None:
    """Look a unit up, ignoring case and a plural only if the exact spelling is unknown: mW is not MW."""
    if unit in sizes:
        return sizes[unit]
    return next((size for name, size in sizes.items() if _normalise_unit(name) == _normalise_unit(unit)), None)


def _normalise_unit(unit: str) -> str:
    spelling = unit.casefold().replace(" ", "").replace(".", "")
    return spelling.removesuffix("s") if len(spelling) > 2 else spelling
