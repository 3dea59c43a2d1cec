"""A quick test that spares most responses the search for markup."""


def has_signs(text: str) -> bool:
    """Whether a text may have thoughts or a header. Every markup of ``thoughts`` needs one of these characters."""
    return "<" in text or "[" in text or "\u25c1" in text
