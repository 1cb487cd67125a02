"""Faults to plant, one of each kind that has deleted a file, and one in the proof itself."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from unittest import mock

from lasgd.launcher.sync import publishing, reconciliation, shared_folder
from lasgd.launcher.sync.snapshots import FolderWatcher
from lasgd.system import files


def _rank_by_starts(candidates, commands):
    # A tie goes to the steps, because digests differ from run to run with the times of folders.
    return sorted(candidates, key=lambda each: (each.version.depth, each.version), reverse=True)


def _take_empty_for_full(watcher, path, old, position, add=FolderWatcher._add_removal):
    watcher._emptied.add(path)
    add(watcher, path, old, position)


def _delete_by_name(inventory, unwanted, manifest, take_out=publishing._take_out):
    for path in {path for path, _ in manifest.deleted} & unwanted.keys():
        if unwanted[path].kind == "file":
            del unwanted[path]
            files.remove(inventory.root / path)
    take_out(inventory, unwanted, manifest)


def _take_all_edits(holdings, chosen, host):
    return holdings.edits


def _plant(owner: object, name: str, fault: Callable) -> Callable[[], AbstractContextManager]:
    return lambda: mock.patch.object(owner, name, fault)


DEFECTS = {
    "more starts win": _plant(reconciliation, "rank_candidates", _rank_by_starts),
    "an empty folder takes files": _plant(FolderWatcher, "_add_removal", _take_empty_for_full),
    "a stale copy's removals count": _plant(reconciliation, "select_edits", _take_all_edits),
    "no fsync": _plant(files, "sync_all", lambda _: None),
    "a checkpoint stays in the store": _plant(shared_folder, "publish", lambda *_: None),
    "a name is a proof": _plant(publishing, "_take_out", _delete_by_name),
}
