"""The disk of a host of scripts/manual.py, on which a power cut loses all that is still in the page cache.

The file system is in an image. A cut copies the image while it is mounted, because unmounting would write the cache, and continues with the
copy. Torn sectors and a drive's own cache are not modelled. A `sync` elsewhere on the machine makes the next cut milder.
"""

import os
import shutil
import subprocess
from pathlib import Path

SIZE = "8G"
# No process writes during a copy, so only the kernel's periodic writeback can spoil one.
MAX_COPY_ATTEMPTS = 50


def run(*command: str | Path) -> None:
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)


class Disk:
    def __init__(self, mount_point: Path, storage: Path, prefers_xfs: bool) -> None:
        """`storage` gets the images, and the host's logs, which lose nothing."""
        self.mount_point = mount_point
        self.image, self.snapshot, self.logs = storage / "image", storage / "snapshot", storage / "log"
        self.is_xfs = prefers_xfs and shutil.which("mkfs.xfs") is not None
        self.cuts = 0
        run("install", "-d", "-o", "postgres", self.logs / "postgresql", self.logs / "pgbackrest")
        run("truncate", "--size", SIZE, self.image)
        run(*(["mkfs.xfs"] if self.is_xfs else ["mkfs.ext4", "-E", "lazy_itable_init=0"]), "-q", self.image)
        self._mount()
        run("install", "-d", "-o", "postgres", "-g", "postgres", mount_point / "volume")

    def sync(self) -> None:
        run("sync", "--file-system", self.mount_point)

    def lose_cache(self) -> None:
        """The host's processes must have ended, and its mounts must still exist."""
        self.cuts += 1
        # A new file that was not synced is empty if the file system has just committed its journal, and otherwise absent.
        if self.cuts % 2:
            with (self.mount_point / f"cut-{self.cuts}").open("w") as file:
                os.fsync(file)
        copy = self.image.with_name("copy")
        self._copy(copy)
        self._continue_with(copy)

    def take_snapshot(self) -> None:
        self._copy(self.snapshot)

    def roll_back(self) -> None:
        self._continue_with(self.snapshot)

    def _mount(self) -> None:
        # The kernel may still be releasing the former image, which has the same UUID.
        run("mount", "--mkdir", "-o", "loop,nouuid" if self.is_xfs else "loop", self.image, self.mount_point)
        # Deleted files would occupy memory, and slow down each copy.
        run("fstrim", self.mount_point)
        run("mount", "--mkdir", "--bind", self.logs, self.mount_point / "var/log")

    def _continue_with(self, image: Path) -> None:
        run("umount", "--lazy", self.mount_point)
        image.replace(self.image)
        self._mount()

    def _copy(self, target: Path) -> None:
        for _ in range(MAX_COPY_ATTEMPTS):
            before = self._completed_writes()
            run("cp", "--sparse=always", self.image, target)
            if before is not None and before == self._completed_writes():
                return
        raise TimeoutError(f"{self.image} was written during each of {MAX_COPY_ATTEMPTS} copies")

    def _completed_writes(self) -> int | None:
        """Returns None while a request is in flight."""
        device = self.mount_point.stat().st_dev
        fields = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat").read_text().split()
        writes, in_flight, discards = (int(fields[index]) for index in (4, 8, 11))
        return None if in_flight else writes + discards
