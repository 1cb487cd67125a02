"""Makes PyTorch behave like a build with USE_DISTRIBUTED=0, if this folder is on PYTHONPATH.

Such a build lacks the functions below. PyTorch's Python code looks for them to decide what is
available, and the C++ classes, such as `Store` and `ProcessGroup`, exist only after they have run.
"""

import sys

INITIALIZERS = ("_c10d_init", "_rpc_init", "_dist_autograd_init", "_faulty_agent_init")


class _Remover:
    """Removes the functions at the first import after the extension module has been loaded."""

    def find_spec(self, name, path=None, target=None):
        extension = sys.modules.get("torch._C")
        if hasattr(extension, INITIALIZERS[0]):
            for initializer in INITIALIZERS:
                vars(extension).pop(initializer, None)


sys.meta_path.insert(0, _Remover())
