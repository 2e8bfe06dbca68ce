"""An mdBook preprocessor that appends the files outside docs/ to which the manual links.

The pages keep plain relative links, which work in a checkout. In the book, those that leave docs/ lead to the appendix instead.
"""

import json
import os
import re
import sys
from pathlib import Path

RELATIVE_LINK = re.compile(r"(?<=\]\()[^\s:#)]+(?=[#)])")


def chapters(items):
    for item in items:
        if "Chapter" in item:
            yield item["Chapter"]
            yield from chapters(item["Chapter"]["sub_items"])


def path_in_book(file, pages):
    """The internals are built into a directory of the manual, so a link from one book to the other keeps its path."""
    if file.is_relative_to("docs"):
        return Path(os.path.relpath(file, pages))
    return Path("source", file if file.suffix == ".md" else f"{file}.md")


def relink(content, file, pages, appendix):
    """Rewrites the links of a file for the book, and adds their targets outside docs/ to the appendix."""

    def replace(link):
        target = Path(os.path.normpath(file.parent / link[0]))
        if not target.is_relative_to("docs") and target not in appendix:
            if ".." in target.parts or not target.is_file():
                sys.exit(f"{file}: the link to {link[0]} does not lead to a file of the source tree")
            appendix.append(target)
        return os.path.relpath(pages / path_in_book(target, pages), pages / path_in_book(file, pages).parent)

    return RELATIVE_LINK.sub(replace, content)


def main():
    context, book = json.load(sys.stdin)
    root = Path(__file__).resolve().parents[2]
    pages = Path(context["root"], context["config"]["book"].get("src", "src")).resolve().relative_to(root)
    os.chdir(root)
    appendix = []
    for chapter in chapters(book["items"]):
        chapter["content"] = relink(chapter["content"], pages / chapter["path"], pages, appendix)
    book["items"].append({"PartTitle": "Source files"})
    # The list grows during the loop if these files link to further ones.
    for file in appendix:
        text = file.read_text(encoding="utf-8")
        if file.suffix == ".md":
            content = relink(text, file, pages, appendix)
        else:
            content = f"# {file}\n\n````{file.suffix[1:] or 'text'}\n{text}\n````\n"
        path = str(path_in_book(file, pages))
        chapter = {"name": str(file), "content": content, "path": path, "source_path": path, "sub_items": [], "parent_names": []}
        book["items"].append({"Chapter": chapter})
    json.dump(book, sys.stdout)


# mdBook first asks "supports RENDERER", to which exit status 0 means yes.
if __name__ == "__main__" and sys.argv[1:2] != ["supports"]:
    main()
