"""Records the run of an unchanged program for `lasgd watch` and `lasgd report`.

It needs the `record` extra.
"""

from __future__ import annotations

from lasgd.library.recording.recorder import Recorder


class ProgramRecorder(Recorder):
    """A recorder that leaves saving the model to the program, and waits for no rank at the end."""

    def wait_finalized(self) -> None:
        """Writes run.json from the status of the latest round, on the leader of the run folder."""
        # The other ranks may have left already, so their reports are not gathered.
        if self.is_leader():
            record = self._build_record("finished", [])
            self._write_results(record, [self._timeline])
        self._is_complete = True
        self.release()

    def _save_model(self) -> None:
        """Does nothing, because the program saves its model in its own format."""
