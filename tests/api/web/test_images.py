"""Images in the page's chat."""

from __future__ import annotations

import base64
import io
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from PIL import Image
from playwright.sync_api import Page, expect

from tests.api.embeddings.backend import EmbeddingBackend
from tests.api.images.pictures import HEIC_PORTRAIT
from tests.api.web.conftest import SCREENS
from tests.tools.backend import Script

STORED_IMAGES = """() => new Promise((resolve) => {
    indexedDB.open("meshinfer").onsuccess = ({ target: { result } }) => {
        result.transaction("images").objectStore("images").count().onsuccess = ({ target }) => resolve(target.result);
        result.close();
    };
})"""


def _file(width: int = 300, height: int = 200, kind: str = "PNG", **options: Any) -> bytes:
    file = io.BytesIO()
    Image.new("RGB", (width, height), "red").save(file, kind, **options)
    return file.getvalue()


def hand_over(page: Page, event: str, name: str, content: bytes) -> None:
    """Paste or drop a file."""
    page.get_by_label("Message", exact=True).evaluate(
        """(field, [event, name, content]) => {
            const data = new DataTransfer();
            data.items.add(new File([Uint8Array.from(atob(content), (one) => one.charCodeAt(0))], name));
            const options = { bubbles: true, cancelable: true, dataTransfer: data, clipboardData: data };
            field.dispatchEvent(event === "paste" ? new ClipboardEvent(event, options) : new DragEvent(event, options));
        }""",
        [event, name, base64.b64encode(content).decode()],
    )


def _sizes(node: Any) -> list[tuple[int, int]]:
    return [(image.width, image.height) for image in node.backend.requests[-1].image_files]


def _answered(page: Page, node: Any, text: str, act: Callable[[], None]) -> None:
    node.backend.script = Script(answer=text)
    act()
    expect(page.get_by_role("article").last).to_contain_text(text)
    expect(page.get_by_role("button", name="Try again")).to_be_visible()


@pytest.fixture
def node(start_node: Callable[..., Any]) -> Any:
    started = start_node()
    started.backend.take_images()
    return started


@pytest.mark.slow
def test_images_survive_a_reload_an_edit_and_a_retry(node: Any, open_page: Callable[..., Any], tmp_path: Path):
    with open_page(node) as page:
        added, asked = page.locator("form").get_by_role("img"), page.get_by_role("article").first.get_by_role("img")
        hand_over(page, "paste", "one.png", _file())
        expect(added).to_have_count(1)
        hand_over(page, "drop", "two.webp", _file(100, 100, "WEBP"))
        page.get_by_label("Message", exact=True).fill("What is it?")
        expect(added).to_have_count(2)
        page.screenshot(path=tmp_path / "added.png")
        _answered(page, node, "first", lambda: page.keyboard.press("Enter"))
        assert _sizes(node) == [(300, 200), (100, 100)]
        page.reload()
        expect(asked).to_have_count(2)
        page.screenshot(path=tmp_path / "sent.png")
        assert "data:" not in page.evaluate("JSON.stringify(localStorage)")
        _answered(page, node, "second", page.get_by_role("button", name="Try again").click)
        assert _sizes(node) == [(300, 200), (100, 100)]
        page.get_by_label("Edit this message").click()
        page.get_by_label("Remove one.png").click()
        _answered(page, node, "third", lambda: page.keyboard.press("Enter"))
        assert (_sizes(node), page.evaluate(STORED_IMAGES)) == ([(100, 100)], 2)
        page.get_by_role("button", name="Previous version").first.click()
        expect(asked).to_have_count(2)


@pytest.mark.slow
def test_lost_images_are_named(node: Any, open_page: Callable[..., Any]):
    with open_page(node) as page:
        hand_over(page, "paste", "one.png", _file())
        _answered(page, node, "first", page.get_by_role("button", name="Send").click)
        page.reload()
        page.evaluate(STORED_IMAGES.replace('n("images")', 'n("images", "readwrite")').replace("count()", "clear()"))
        page.get_by_role("button", name="Try again").click()
        expect(page.get_by_role("alert")).to_contain_text("no longer has one.png")
        assert len(node.backend.requests) == 1
        page.get_by_label("Message", exact=True).fill("And now?")
        _answered(page, node, "second", page.get_by_role("button", name="Send").click)
        expect(page.get_by_role("article").last).to_contain_text("no longer has one.png, so the model did not get it")


@pytest.mark.slow
def test_a_model_without_vision_gets_no_question_about_an_image(node: Any, open_page: Callable[..., Any]):
    with open_page(node) as page:
        hand_over(page, "paste", "one.png", _file())
        _answered(page, node, "first", page.get_by_role("button", name="Send").click)
        node.backend.take_images(False)
        page.reload()
        expect(page.get_by_text("does not see the images of this chat")).to_be_visible()
        page.get_by_role("button", name="Try again").click()
        expect(page.get_by_role("alert")).to_contain_text("does not see the images of this message")
        assert len(node.backend.requests) == 1


def test_a_pasted_image_is_shown_and_sent_and_its_name_stays_text(node: Any, open_page: Callable[..., Any]):
    name = '"><b>one.png'
    with open_page(node) as page:
        hand_over(page, "paste", name, _file())
        _answered(page, node, "red", page.get_by_role("button", name="Send").click)
        expect(page.get_by_role("img", name=name)).to_be_visible()
        expect(page.get_by_role("heading", name=name)).to_have_count(1)
        assert _sizes(node) == [(300, 200)]


def test_a_model_without_vision_says_so_and_embedders_are_not_offered(
    start_node: Callable[..., Any], open_page: Callable[..., Any]
):
    with open_page(start_node(kind=EmbeddingBackend)) as page:
        models = page.get_by_role("combobox", name="Model", exact=True).get_by_role("option")
        expect(models).to_have_text(["tiny · loads at the first message"])
        hand_over(page, "drop", "one.png", _file())
        expect(page.get_by_role("alert")).to_contain_text("tiny does not take images.")
        expect(page.get_by_role("button", name="Send")).to_be_disabled()
        page.get_by_label("Remove one.png").click()
        expect(page.get_by_role("alert")).to_have_count(0)


@pytest.mark.slow
def test_the_camera_takes_a_photo_and_is_switched_off(node: Any, open_page: Callable[..., Any], tmp_path: Path):
    with open_page(node) as page:
        page.get_by_label("Take a photo").click()
        expect(page.get_by_role("button", name="Take the photo")).to_be_focused()
        stream = page.locator("video").evaluate_handle("(video) => video.srcObject")
        page.screenshot(path=tmp_path / "camera.png")
        page.keyboard.press("Enter")
        expect(page.get_by_role("img", name="Photo.jpg")).to_be_visible()
        _answered(page, node, "a photo", lambda: page.keyboard.press("Enter"))
        assert (len(_sizes(node)), stream.evaluate("(stream) => stream.active")) == (1, False)


@pytest.mark.slow
def test_photos_arrive_upright_and_scaled_and_heic_without_a_preview(node: Any, open_page: Callable[..., Any]):
    exif = Image.Exif()
    exif[0x0112] = 6  # rotated by 90°
    with open_page(node) as page:
        files = {"broken.png": _file()[:20], "large.jpg": _file(4096, 2048, "JPEG", exif=exif)}
        files["phone.heic"] = HEIC_PORTRAIT.read_bytes()
        page.locator("input[type=file]").set_input_files(
            [{"name": name, "mimeType": "", "buffer": content} for name, content in files.items()]
        )
        expect(page.get_by_role("alert")).to_contain_text("broken.png is damaged.")
        expect(page.get_by_text("no preview")).to_be_visible()
        page.get_by_label("Remove broken.png").click()
        _answered(page, node, "two", page.get_by_role("button", name="Send").click)
        assert _sizes(node) == [(1448, 2896), (32, 64)]


@pytest.mark.slow
def test_private_and_deleted_chats_leave_no_images(node: Any, open_page: Callable[..., Any]):
    with open_page(node) as page:
        hand_over(page, "drop", "one.png", _file())
        _answered(page, node, "first", page.get_by_role("button", name="Send").click)
        assert page.evaluate(STORED_IMAGES) == 1
        for is_private in (True, False):
            page.get_by_label("Options").click()
            page.get_by_label("Private").set_checked(is_private)
            page.keyboard.press("Escape")
            _answered(page, node, str(is_private), page.get_by_role("button", name="Try again").click)
            assert (_sizes(node), page.evaluate(STORED_IMAGES)) == ([(300, 200)], 0 if is_private else 1)
        page.get_by_label("Delete one.png").dispatch_event("click")
        expect(page.get_by_role("article")).to_have_count(0)
        assert page.evaluate(STORED_IMAGES) == 0


@pytest.mark.slow
def test_without_space_for_images_the_text_is_kept(node: Any, open_page: Callable[..., Any]):
    with open_page(node) as page:
        page.evaluate(
            "() => { IDBObjectStore.prototype.put = () => { throw new DOMException('', 'QuotaExceededError') } }"
        )
        hand_over(page, "drop", "one.png", _file())
        _answered(page, node, "first", page.get_by_role("button", name="Send").click)
        assert _sizes(node) == [(300, 200)]
        page.reload()
        expect(page.get_by_role("article")).to_contain_text(["no longer stored", "first"])
        page.get_by_label("Message", exact=True).fill("And now?")
        _answered(page, node, "second", page.get_by_role("button", name="Send").click)
        assert _sizes(node) == []


@pytest.mark.slow
def test_a_phone_opens_its_own_camera(node: Any, tab: Any):
    phone = tab.page.context.browser.new_context(is_mobile=True, has_touch=True, viewport=SCREENS["narrow"])
    with phone, phone.new_page() as page:
        page.add_init_script("delete Navigator.prototype.mediaDevices")  # as over plain HTTP
        page.goto(node.url)
        with page.expect_file_chooser() as opened:
            page.get_by_label("Take a photo").tap()
        assert opened.value.element.get_attribute("capture") == "environment"
        opened.value.set_files({"name": "image.jpg", "mimeType": "image/jpeg", "buffer": _file(kind="JPEG")})
        _answered(page, node, "a photo", page.get_by_role("button", name="Send").tap)
        assert _sizes(node) == [(300, 200)]
