"""The fuzz target for the messages of --sync."""

import contextlib

import msgspec

from decoders.network import Process
from decoders.target import EndOfInput, Target, messages_of, sequence
from lasgd.errors import ConfigurationError
from lasgd.launcher.sync.commits import Changes, Commit, Manifest, Merger
from lasgd.launcher.sync.listings import Entry, check_listing, pack, unpack
from lasgd.launcher.sync.reconciliation import Holdings, rank_candidates, select_edits
from lasgd.launcher.sync.snapshots import Span
from lasgd.launcher.sync.version_choice import Plan, Report, VersionChooser

SCHEMAS = Manifest, Holdings, Report, Report, Plan


def decode(content: bytes, schema: type):
    """The input is JSON, so that mutations keep its structure."""
    try:
        payload = pack(msgspec.json.decode(content))
    except (ValueError, OverflowError, RecursionError):
        payload = content
    return unpack(payload, "a machine", schema=schema)


def process_start(data: bytes) -> None:
    contents = messages_of(data)
    if len(contents) < len(SCHEMAS):
        raise EndOfInput
    manifest, holdings, *reports, _ = map(decode, contents, SCHEMAS)
    check_listing(manifest.listing, "a machine")
    (chosen,) = rank_candidates([Commit.create(1, 1, manifest)], {holdings.command})
    with contextlib.suppress(ConfigurationError):  # which asks the user to choose a checkpoint
        edits = select_edits(holdings, chosen, "a machine")
        check_listing(Merger(manifest, 1).merge([edits]), "a machine")
    chooser = VersionChooser(len(reports), chosen, lambda _: None)
    for index, report in enumerate(reports):
        chooser.add(index, report)
        chooser.find_newest()
        pack(chooser.choose())


@contextlib.contextmanager
def one_start() -> Process:
    yield process_start


def seeds() -> list[bytes]:
    folder, file = Entry("folder", "", 0, 0o755, 1), Entry("file", "1" * 64, 1, 0o644, 1)
    link = Entry("link", "old", 0, 0o777, 1)
    manifest = Manifest({"old": file, "last": link}, ["2" * 64], [("older", "3" * 64)], ["train"])
    version = Commit.create(1, 1, manifest).version
    holdings = Holdings(
        "train", False, [version], version, Changes({"note": (file, 0)}, {"old": 0})
    )
    first = Changes(
        {"new": (folder, 4), "new/model": (file, 4)}, {"old": 3}, {"tmp": (0, "new")}, 4
    )
    second = Changes({"tmp": (folder, 4), "tmp/shard": (file, 4)})
    reports = [Report(Span(5, 9), each, version) for each in (first, second)]
    messages = manifest, holdings, *reports, Plan(version, 1, [0], moved=[file.content])
    return [sequence(*map(msgspec.json.encode, messages))]


TARGETS = [Target("sync", one_start, seeds)]
