"""The placeholder {TOTAL/ranks}, which keeps the total batch size equal in all starts of a job.

A trainer takes its batch size and accumulation per rank, and derives its epochs and its schedule
from them. So each start gets TOTAL divided by its number of ranks.
"""

from __future__ import annotations

import difflib
import math
import re
from collections.abc import Sequence

from lasgd.errors import ConfigurationError, format_count

EXAMPLE = "--gradient_accumulation_steps {16/ranks}"
MAX_PLACEHOLDERS = 64

# After a dollar sign, the braces belong to a shell.
_PLACEHOLDER = re.compile(r"(?<!\$)\{([1-9][0-9]{0,8})/ranks\}")
_QUOTIENT = re.compile(r"(?<!\$)\{ *([\w.+-]*) *([/\\]+) *([\w.-]*) *(\}|$)")
_NUMBER = re.compile(r"[+-]?[0-9][0-9.,_e]*")


def find_totals(words: Sequence[str]) -> tuple[int, ...]:
    """Returns the TOTAL of each placeholder. Raises ConfigurationError for a misspelt one."""
    totals: list[int] = []
    for word in words:
        totals += map(int, _PLACEHOLDER.findall(word))
        for match in _QUOTIENT.finditer(word):
            if _is_misspelt(match):
                raise ConfigurationError(
                    f"{match[0]} is not a placeholder: write a positive integer and /ranks, as in "
                    f"{EXAMPLE}"
                )
    if len(totals) > MAX_PLACEHOLDERS:
        raise ConfigurationError(f"the command may have at most {MAX_PLACEHOLDERS} placeholders")
    return tuple(totals)


def _is_misspelt(match: re.Match[str]) -> bool:
    """Tells an attempt at a placeholder from the user's text, such as {train/loss} or f"{1/n}"."""
    if _PLACEHOLDER.fullmatch(match[0]):
        return False
    dividend, _, divisor, _ = match.groups()
    has_number = bool(_NUMBER.fullmatch(dividend) or _NUMBER.fullmatch(divisor))
    names = [dividend.lower(), divisor.lower()]
    resembles_ranks = any(difflib.get_close_matches(name, ["ranks"], cutoff=0.8) for name in names)
    before, after = match.string[: match.start()], match.string[match.end() :]
    is_whole_value = not after and (not before or before.endswith("="))
    if not is_whole_value:
        return has_number and resembles_ranks
    is_number_by_name = bool(_NUMBER.fullmatch(dividend)) and not _NUMBER.fullmatch(divisor)
    return is_number_by_name or divisor == "ranks" or (has_number and resembles_ranks)


def fill(words: Sequence[str], world_size: int) -> list[str]:
    """Returns the command for a start with `world_size` ranks. Raises ConfigurationError."""

    def divide(match: re.Match[str]) -> str:
        share, remainder = divmod(int(match[1]), world_size)
        if remainder:
            raise ConfigurationError(f"{world_size} ranks do not divide {match[0]}")
        return str(share)

    return [_PLACEHOLDER.sub(divide, word) for word in words]


def check_range(
    totals: Sequence[int], minimum: int, maximum: int, own_ranks: int, other_ranks: int | None
) -> None:
    """Raises ConfigurationError if no number of machines in a range divides all `totals`.

    The first machine has `own_ranks`, and each other one `other_ranks`, if that is known yet.
    """
    total = math.gcd(*totals)
    for machines in range(minimum, maximum + 1):
        fewest_ranks = own_ranks + (machines - 1) * (other_ranks or 1)
        if other_ranks or machines == 1:
            may_divide = total % fewest_ranks == 0
        else:
            # The other machines may have any number of ranks, so the registry has the last word.
            may_divide = total % machines == 0 and total >= fewest_ranks
        if may_divide:
            return
    counts = format_count(minimum, "machine")
    if maximum > minimum:
        counts = f"{minimum} to {maximum} machines"
    subject = f"{counts} with {format_count(own_ranks, 'rank')} each"
    raise ConfigurationError(describe_indivisible(totals, subject, maximum * own_ranks))


def describe_indivisible(totals: Sequence[int], subject: str, world_size: int) -> str:
    """Returns a sentence with an example that `world_size` ranks would divide."""
    written = " and ".join(f"{{{total}/ranks}}" for total in dict.fromkeys(totals))
    failing = next((total for total in totals if total % world_size), totals[0])
    example = world_size * math.ceil(failing / world_size)
    return (
        f"{subject} cannot divide {written}: write a multiple of their ranks, such as "
        f"{{{example}/ranks}}"
    )
