"""The generated table of docs/results/researchers.md."""

from collections.abc import Mapping

from shared import paper_report
from shared.markdown import table
from shared.paper_report import PaperResults
from shared.paper_setups import CLUSTERS, SIMULATED_METHODS
from shared.reporting import Result


def paper_clusters(results: Mapping[str, Result]) -> str:
    """Tabulates the accuracy and the speedup of every method, with a column for each cluster."""
    paper = PaperResults(results["paper_claim"]["figures"]["runs"])
    rows = [["method", *map(str, CLUSTERS)]]
    for method, label in SIMULATED_METHODS.items():
        rows.append([label, *(paper_report.cell(paper, method, each) for each in CLUSTERS)])
    return table(rows)
