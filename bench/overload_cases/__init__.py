"""The cases of ``bench/overload``. Each group is a module with a tuple ``CASES``, and is listed in that script."""
