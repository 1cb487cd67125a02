"""The launcher sees that a script uses lasgd, also through the script's own modules."""

from __future__ import annotations

import pytest

from lasgd.launcher.import_search import imports_package


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({"main.py": "import os, lasgd.library.config.averaging_config as config"}, True),
        (
            {"main.py": "def main():\n    import helper", "helper.py": "from lasgd import attach"},
            True,
        ),
        ({"main.py": "from app import setup", "app/setup.py": "import lasgd"}, True),
        (
            {
                "main.py": "import app.a.b",
                "app/a/b.py": "from ..c import *",
                "app/c/__init__.py": "import lasgd",
            },
            True,
        ),
        (
            {"main.py": "import helper", "helper.py": "import main", "unused.py": "import lasgd"},
            False,
        ),
        ({"main.py": "'''\nimport lasgd\n'''\nimport lasgd_notes"}, False),
        ({"main.py": "import helper", "helper.py": "import (\0"}, False),
        ({"main.py": "import os  # lasgd\n# import lasgd"}, False),
        ({"main.py": "import os; import lasgd"}, True),
        ({"main.py": "from app import (\n    a,\n    b,\n)", "app/b.py": "import lasgd"}, True),
        ({}, False),
    ],
)
def test_only_imports_that_the_script_can_reach_count(tmp_path, files, expected):
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert imports_package(tmp_path / "main.py", "lasgd", root=tmp_path) is expected
