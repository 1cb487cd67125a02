"""The interface of the monitors and writers that begin and end with a run of `attach`."""

from __future__ import annotations


class RunComponent:
    """The training thread calls these hooks, which do nothing by default, in their order here.

    After an error, it skips to `close`.
    """

    def start(self) -> None:
        """Called when the training loop starts. The script may still load weights."""

    def on_idle(self) -> None:
        """Called repeatedly while the training loop has no samples and waits for other ranks."""

    def wait_finalized(self) -> None:
        """Called on all ranks after the final average and before they disconnect.

        It may run collectives.
        """

    def close(self) -> None:
        """Asks this component to shut down promptly, without coordinating with other ranks."""

    def wait_closed(self, timeout_s: float) -> None:
        """Waits for shutdown and releases resources.

        Called after `close` and after leaving the process group.
        """
