"""What an exchange asks of a codec."""


class Codec:
    """How the values of an exchange are sent."""

    name: str
