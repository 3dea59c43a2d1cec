"""Forward to speed/gpu.py, because released manuals tell users to run this path."""

import runpy
from pathlib import Path

if __name__ == "__main__":
    runpy.run_path(str(Path(__file__).resolve().parent / "speed/gpu.py"), run_name="__main__")
