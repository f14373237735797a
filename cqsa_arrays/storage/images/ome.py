"""The images in the XML description of an OME-TIFF file, and the files that hold their planes.

Each file of a set describes all its images. tifffile would open all files, fill missing ones with zeros, and drop an
image that has none left, which changes the numbers of the others. So it gets a description of the chosen images only.
"""

from __future__ import annotations

import io
from collections import Counter
from collections.abc import Collection, Sequence
from typing import NamedTuple
from xml.etree import ElementTree
from xml.etree.ElementTree import Element


class OmeImage(NamedTuple):
    """An image, which tifffile calls a series. It ``is_own`` if the named file has planes of it.

    ``other_files`` gives the UUID of each further file by its name.
    """

    element: Element
    is_own: bool
    other_files: dict[str, str]

    @property
    def plane_count(self) -> int:
        """The number of planes for which the description names a page, in any file."""
        return sum(len(_named_pages(planes)) for planes in _plane_groups(self.element))

    @property
    def is_empty(self) -> bool:
        """Whether the description says that it has no planes, as for a position that was never recorded."""
        return {_stated_count(planes) for planes in _plane_groups(self.element)} == {"0"}


class OmeDescription:
    """The description in a file that has these ``names``, of which a link gives it two. Raises ElementTree.ParseError.

    A file that is ``binary_only`` leaves the description of its images to another file.
    """

    def __init__(self, xml: str, names: Collection[str]) -> None:
        self._root = ElementTree.fromstring(xml)
        self.uuid = _normalized(self._root.get("UUID"))
        self.binary_only = self._root.find("{*}BinaryOnly") is not None
        for pixels in self._root.iterfind("{*}Image/{*}Pixels"):
            _drop_groups_without_planes(pixels)
        links = self._root.iterfind(".//{*}TiffData/{*}UUID")
        self._uuids = {_file_name(link): _normalized(link.text) for link in links}
        self._own_name = self._name_in_description(names)
        elements = self._root.iterfind("{*}Image")
        self.images = [self._image(element) for element in elements if _plane_groups(element)]

    def _name_in_description(self, names: Collection[str]) -> str | None:
        """Return the name by which the description refers to its own file, which may have been renamed since."""
        matches = [name for name in self._uuids if name in names]
        matches += [name for name, uuid in self._uuids.items() if uuid and uuid == self.uuid]
        lower_case_names = {name.lower() for name in names}
        matches += [name for name in self._uuids if name.lower() in lower_case_names]
        all_have_links = all(planes.find("{*}UUID") is not None for planes in self._root.iterfind(".//{*}TiffData"))
        if all_have_links and len(self._uuids) == 1:  # all planes are in one file
            matches += self._uuids
        return matches[0] if matches else None

    def _is_in_own_file(self, planes: Element) -> bool:
        link = planes.find("{*}UUID")
        if link is None or _file_name(link) == self._own_name:
            return True
        return "FileName" not in link.attrib and _normalized(link.text) == self.uuid

    def _image(self, element: Element) -> OmeImage:
        is_own = False
        other_files: dict[str, str] = {}
        for planes in _plane_groups(element):
            if self._is_in_own_file(planes):
                is_own = True
            else:
                other_files |= {_file_name(link): _normalized(link.text) for link in planes.iterfind("{*}UUID")}
        return OmeImage(element, is_own, other_files)

    def places_every_page(self, page_count: int) -> bool:
        """Whether it names each of the pages of its own file, and no others. After a split, it would name more."""
        groups = [planes for image in self.images for planes in _plane_groups(image.element)]
        own_groups = [planes for planes in groups if self._is_in_own_file(planes)]
        named = [_named_pages(planes) for planes in own_groups if not _has_no_planes(planes)]
        if not all(pages and pages.start >= 0 and pages.stop <= page_count for pages in named):
            return False
        return len(set().union(*named)) == page_count

    def xml_of(self, images: Sequence[OmeImage]) -> str:
        """Return the description of only these ``images``, in which tifffile cannot take one file for another."""
        root = Element(self._root.tag, UUID="the named file")
        root.extend(self._root.iterfind("{*}StructuredAnnotations"))  # they may split an axis in two
        files_by_uuid = Counter(self._uuids.values())
        for image in images:
            root.append(image.element)
            for planes in _plane_groups(image.element):
                for link in planes.findall("{*}UUID"):
                    uuid = _normalized(link.text)
                    if self._is_in_own_file(planes):
                        planes.remove(link)
                    elif not uuid or files_by_uuid[uuid] > 1:  # tifffile tells files apart by this text
                        link.text = _file_name(link)
        return ElementTree.tostring(root, encoding="unicode")


def uuid_of(xml: str | None) -> str:
    """Return the UUID of the file that has this description, or "" if it has none. Only its start is parsed."""
    try:
        _, root = next(ElementTree.iterparse(io.StringIO(xml or ""), events=["start"]))
    except ElementTree.ParseError:
        return ""
    return _normalized(root.get("UUID"))


def _plane_groups(image: Element) -> list[Element]:
    return image.findall("{*}Pixels/{*}TiffData")


def _named_pages(planes: Element) -> range:
    """Return the pages of a group of planes. The range is empty if the group takes as many as its file has."""
    first = int(planes.get("IFD", 0))
    default_count = 1 if "IFD" in planes.attrib else 0
    count = int(_stated_count(planes) or default_count)
    return range(first, first + count)


def _stated_count(planes: Element) -> str | None:
    return planes.get("PlaneCount", planes.get("NumPlanes"))  # the name in old schemas


def _has_no_planes(planes: Element) -> bool:
    return _stated_count(planes) == "0"


def _drop_groups_without_planes(pixels: Element) -> None:
    """Remove groups of 0 planes from among others. tifffile would fill their places with the first pages."""
    groups = pixels.findall("{*}TiffData")
    empty = [planes for planes in groups if _has_no_planes(planes)]
    if len(empty) < len(groups):
        for planes in empty:
            pixels.remove(planes)


def _file_name(link: Element) -> str:
    return link.get("FileName") or _normalized(link.text)


def _normalized(uuid: str | None) -> str:
    return (uuid or "").strip().lower()
