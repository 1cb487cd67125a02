"""Real text without a download: the Python files that are installed on this machine."""

import hashlib
import random
import sysconfig
from collections.abc import Iterator
from pathlib import Path

import numpy as np

VOCABULARY = 16_384
MIN_FILE_BYTES = 500
MAX_FILE_BYTES = 100_000
"""Longer files are mostly generated tables, so only their beginning counts."""
TOKENIZER_FILES = 1000


def read_texts(total_bytes: int) -> Iterator[str]:
    """Yields distinct files in a fixed random order, until they have about `total_bytes`."""
    folders = {Path(sysconfig.get_path(name)) for name in ("purelib", "stdlib")}
    paths = sorted({path for folder in folders for path in folder.rglob("*.py")})
    random.Random(0).shuffle(paths)
    digests = set()
    for path in filter(Path.is_file, paths):
        content = path.read_bytes()[:MAX_FILE_BYTES]
        digest = hashlib.sha256(content).digest()
        if len(content) < MIN_FILE_BYTES or digest in digests:
            continue
        digests.add(digest)
        yield content.decode(errors="ignore")
        total_bytes -= len(content)
        if total_bytes <= 0:
            return


def write_tokens(path: Path, total_bytes: int) -> int:
    """Trains a byte-pair encoding, saves the tokens of the text, and returns their number."""
    from tokenizers import ByteLevelBPETokenizer

    texts = list(read_texts(total_bytes))
    tokenizer = ByteLevelBPETokenizer()
    # The programs validate on the first files.
    tokenizer.train_from_iterator(texts[-TOKENIZER_FILES:], VOCABULARY, show_progress=False)
    tokens = np.concatenate(
        [np.array(each.ids, np.int16) for each in tokenizer.encode_batch(texts)]
    )
    np.save(path, tokens)
    return len(tokens)
