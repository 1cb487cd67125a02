"""The documentation as a site: built by its command, and read in a browser that has no network."""

import inspect
import re
import shutil
import subprocess
import sys

import pytest
from documents import ROOT

import lasgd

BROWSERS = ("chromium", "chromium-browser", "google-chrome")

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """The folder of the built site."""
    folder = tmp_path_factory.mktemp("site")
    command = [sys.executable, "docs/site/build.py", str(folder)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=250)
    assert done.returncode == 0, done.stderr
    return folder / "html"


@pytest.fixture
def page():
    """A page of a browser, which by the end of the test has asked no host for anything and met no
    error.
    """
    playwright = pytest.importorskip("playwright.sync_api")
    path = next(filter(None, map(shutil.which, BROWSERS)), None)
    if path is None:
        pytest.skip(f"there is no browser: none of {', '.join(BROWSERS)}")
    complaints = []
    with playwright.sync_playwright() as started:
        # root may not use the sandbox
        browser = started.chromium.launch(executable_path=path, args=["--no-sandbox"])
        page = browser.new_page()
        page.set_default_timeout(60_000)
        page.on(
            "request",
            lambda request: (
                request.url.startswith(("file:", "data:")) or complaints.append(request.url)
            ),
        )
        page.on("requestfailed", lambda request: complaints.append(f"not loaded: {request.url}"))
        page.on(
            "console",
            lambda message: (
                message.type in ("error", "warning") and complaints.append(message.text)
            ),
        )
        page.on("pageerror", lambda error: complaints.append(str(error)))
        yield page
        browser.close()
    assert not complaints


def test_a_reader_sees_the_readme_and_a_figure_and_finds_a_method_by_searching(site, page):
    page.goto((site / "index.html").as_uri())
    assert page.locator("h1").inner_text().startswith("LASGD")
    page.goto(next(site.rglob("users.html")).as_uri())
    assert page.locator("img[src$='imagenet.svg']").evaluate("image => image.naturalWidth") > 0

    page.keyboard.press("Control+k")
    page.get_by_role("combobox").fill("mean_weights")
    page.get_by_role("option").first.click()
    page.wait_for_url("**/api.html*")
    assert page.locator("[id='lasgd.Averaging.mean_weights']").is_visible()


def test_the_reference_explains_every_parameter_of_attach(site):
    text = (site / "docs/reference/api.html").read_text("utf-8")
    attach = text[text.index('id="lasgd.attach"') : text.index('id="lasgd.Averaging"')]
    explained = re.findall(
        r"<li class=\"doc-section-item field-body\">\s*<b><code>(\w+)</code></b>", attach
    )
    assert set(explained) == set(inspect.signature(lasgd.attach).parameters)


def test_options_and_diagrams_are_in_the_pages_and_need_no_script(site):
    assert "Batch size per rank" in (site / "docs/reference/commands.html").read_text("utf-8")
    assert (site / "docs/explanation/concurrency.html").read_text("utf-8").count(
        '<div class="diagram"><svg'
    ) == 2
