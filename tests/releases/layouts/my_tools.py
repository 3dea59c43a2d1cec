def calc(sum: str) -> str:
    """Add.

    Args:
        sum: such as 1 + 3
    """
    return str(len(sum))
