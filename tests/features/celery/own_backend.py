"""A result backend of an application, which counts the parts of chords in files."""

from celery.backends.filesystem import FilesystemBackend


class Backend(FilesystemBackend):
    """For a worker that runs one task at a time."""

    implements_incr = True

    def incr(self, key):
        count = int(self.get(key) or 0) + 1
        self.set(key, str(count))
        return count

    def mark_as_done(self, *arguments, **options):
        return super().mark_as_done(*arguments, **options)
