"""Checks that each local link of a rendered book leads to a file inside it, and to an existing anchor.

Usage: check_links.py DIRECTORY
"""

import sys
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit


class Page(HTMLParser):
    def __init__(self, file):
        super().__init__()
        self.anchors = set()
        self.links = set()
        self.feed(file.read_text(encoding="utf-8"))

    def handle_starttag(self, tag, attrs):
        for name, value in attrs:
            if name == "id":
                self.anchors.add(value)
            elif name in ("href", "src") and tag != "base":
                self.links.add(value)


def is_dead(link, file, pages, root):
    url = urlsplit(link)
    if url.scheme or url.netloc:
        return False
    target = (file.parent / unquote(url.path)).resolve() if url.path else file
    if url.fragment:
        return target not in pages or unquote(url.fragment) not in pages[target].anchors
    return not (target.is_relative_to(root) and target.is_file())


def main():
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    root = Path(sys.argv[1]).resolve()
    pages = {file: Page(file) for file in sorted(root.rglob("*.html"))}
    if not pages:
        sys.exit(f"{root} has no pages; run 'make book'")
    links = [(file, link) for file, page in pages.items() for link in sorted(page.links)]
    dead = [f"{file.relative_to(root)}: dead link to {link}" for file, link in links if is_dead(link, file, pages, root)]
    if dead:
        sys.exit("\n".join(dead))
    print(f"checked {len(links)} links on {len(pages)} pages; open {root}/index.html")


if __name__ == "__main__":
    main()
