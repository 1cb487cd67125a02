"""`lasgd predict`, `lasgd evaluate` and `lasgd.load_classifier` use a run folder as its run has
evaluated it.
"""

import json
import shutil
import sys
import tarfile
from pathlib import Path

import numpy as np
import pytest
import safetensors.torch
import torch
from pictures import CLASSES, assert_reproduces_run, make_dataset, picture, refused, run_json, train
from PIL import ExifTags, Image

import lasgd
from lasgd.commands.app import main
from lasgd.lab.recipe.data.dataset import open_data
from lasgd.records.folder.run_info import read_run
from lasgd.system import host


@pytest.fixture(scope="module")
def data(tmp_path_factory):
    return make_dataset(tmp_path_factory.mktemp("colors"))


@pytest.fixture(scope="module")
def run(tmp_path_factory, data):
    return train(
        tmp_path_factory.mktemp("run"),
        data,
        "--model",
        "cnn4",
        "--norm",
        "batch",
        "--image-size",
        "16",
    )


@pytest.fixture
def copy(run, tmp_path):
    return shutil.copytree(run, tmp_path / "copy")


def predict_with_errors(capsys, *arguments) -> tuple[list[dict], list[str]]:
    capsys.readouterr()
    assert main(["predict", *map(str, arguments), "--json"]) == 1
    out, err = capsys.readouterr()
    return json.loads(out), err.splitlines()


def edit(path, **changes):
    path.write_text(json.dumps(json.loads(path.read_text()) | changes))


@pytest.mark.parametrize("folder", [None, ".", "val"])
def test_evaluate_reproduces_the_results_of_the_run(run, data, capsys, folder):
    result = run_json(
        capsys, "evaluate", run, "--workers", 0, *(["--data", data / folder] if folder else [])
    )
    final = read_run(run).final
    assert (result["top1"], result["images"], result["loss"]) == (
        final.top1,
        30,
        pytest.approx(final.loss, rel=1e-5),
    )


@pytest.mark.slow
def test_a_run_on_class_folders_states_its_data_and_is_evaluated_on_the_held_out_images(
    data, tmp_path, capsys
):
    run = train(tmp_path, data / "val", "--model", "cnn4", "--image-size", "16", "--mirror=false")
    said, record = capsys.readouterr().out, read_run(run)
    assert "24 images for training and 6 held out for validation" in said
    assert "no mirroring" in said
    moved = shutil.copytree(data / "val", tmp_path / "moved")
    for options in ([], ["--data", data / "val"], ["--data", moved]):
        result = run_json(capsys, "evaluate", run, "--workers", 0, *options)
        assert (result["images"], result["loss"]) == (6, pytest.approx(record.final.loss, rel=1e-5))


def test_the_loaded_model_and_its_transform_reproduce_the_results_of_the_run(run, data):
    model, transform = lasgd.load_classifier(run)
    assert_reproduces_run(run, data, lambda image: model(transform(image)[None]), model.classes)


def test_predict_reproduces_the_top1_of_the_run_and_prints_a_line_for_each_image(run, data, capsys):
    rows = run_json(capsys, "predict", run, data / "val", "--top", 9)
    assert sum(Path(row["image"]).parent.name == row["class"] for row in rows) == round(
        30 * read_run(run).final.top1
    )
    assert sum(best["probability"] for best in rows[0]["top"]) == pytest.approx(1)
    assert main(["predict", str(run), rows[0]["image"]]) == 0
    best = rows[0]
    expected = f"{best['image']}: {best['class']} {best['probability']:.1%}\n"
    assert capsys.readouterr().out == expected


@pytest.mark.slow
def test_a_picture_of_a_digit_is_scaled_like_the_arrays_of_the_dataset(tmp_path, capsys):
    run = train(tmp_path / "run", "digits", "--model", "cnn4")
    assert run_json(capsys, "evaluate", run, "--workers", 0)["top1"] == read_run(run).final.top1
    array = open_data("digits").val[0][0][:, :, 0]
    inputs = lasgd.load_classifier(run)[1](
        Image.fromarray((array * (255 / 16)).round().astype(np.uint8))
    )
    assert np.allclose(inputs[0], (array - 4.884) / 6.017, atol=0.01)  # half a level of 255


def test_classes_are_matched_by_name_if_some_are_absent(run, data, tmp_path, capsys):
    shutil.copytree(data / "val" / "red", tmp_path / "red")
    model, transform = lasgd.load_classifier(run)
    logits = model(
        torch.stack([transform(Image.open(path)) for path in (tmp_path / "red").iterdir()])
    )
    expected = -logits.log_softmax(1)[:, CLASSES.index("red")].mean().item()
    assert run_json(capsys, "evaluate", run, "--data", tmp_path, "--workers", 0)[
        "loss"
    ] == pytest.approx(expected, 1e-4)


@pytest.mark.parametrize("top_folder", [".", "test"])
def test_an_archive_of_class_folders_is_evaluated(
    run, data, tmp_path, capsys, monkeypatch, top_folder
):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    with tarfile.open(tmp_path / "test.tar.gz", "w:gz") as archive:
        archive.add(data / "val", top_folder)
    result = run_json(capsys, "evaluate", run, "--data", tmp_path / "test.tar.gz", "--workers", 0)
    assert result["loss"] == pytest.approx(read_run(run).final.loss, 1e-4)


def test_classes_that_the_model_does_not_know_are_refused(run, data, tmp_path, capsys):
    shutil.copytree(data / "val" / "red", tmp_path / "val" / "pink")
    assert "not trained on the classes 'pink'. Expected some or all of 'blue'" in refused(
        capsys, "evaluate", run, "--data", tmp_path
    )
    assert "not trained on the digits" in refused(capsys, "evaluate", run, "--data", "digits")


@pytest.mark.parametrize("folder", [".", "val"])
def test_a_class_may_be_named_val(copy, data, tmp_path, capsys, folder):
    edit(copy / "classifier.json", classes=["val" if name == "red" else name for name in CLASSES])
    other = shutil.copytree(data, tmp_path / "images")
    (other / "val" / "red").rename(other / "val" / "val")
    result = run_json(capsys, "evaluate", copy, "--data", other / folder, "--workers", 0)
    assert (result["top1"], result["images"]) == (read_run(copy).final.top1, 30)


def test_pictures_that_would_start_a_program_or_turn_black_are_refused(run, tmp_path, capsys):
    picture("red", 0).save(tmp_path / "0.jpg", "EPS")
    Image.fromarray(np.full((8, 8), 0.5, np.float32)).save(tmp_path / "1.tif")
    Image.fromarray(np.full((8, 8), 200, np.int32)).save(tmp_path / "2.tif")
    picture("red", 0).save(tmp_path / "3.gif")
    [row], errors = predict_with_errors(capsys, run, tmp_path)
    assert row["image"].endswith("3.gif") and "not an image in a supported format" in errors[0]
    assert ["32-bit pixels" in error for error in errors[1:]] == [True, True]


def test_a_diverged_model_predicts_nothing(copy, data, capsys):
    weights = safetensors.torch.load((copy / "model.safetensors").read_bytes())
    safetensors.torch.save_file(
        weights | {"0.weight": weights["0.weight"] * torch.nan}, copy / "model.safetensors"
    )
    rows, errors = predict_with_errors(capsys, copy, data / "val")
    assert not rows and all("not finite" in error for error in errors)


def test_a_photo_in_an_unsupported_format_is_named_and_other_files_are_ignored(
    run, tmp_path, capsys
):
    (folder := tmp_path / "phone").mkdir()
    Image.new("RGB", (8, 8)).save(folder / "a.jpg")
    (folder / "b.HEIC").write_bytes(b"\0\0\0\x18ftypheic")
    (folder / "b.xmp").write_text("metadata")
    [row], [error] = predict_with_errors(capsys, run, folder)
    assert row["image"] == str(folder / "a.jpg") and "b.HEIC" in error


@pytest.mark.skipif(host.IS_WINDOWS, reason="symbolic links need a privilege")
def test_linked_folders_are_searched_but_not_in_circles(run, data, tmp_path, capsys):
    (folder := tmp_path / "pictures").mkdir()
    shutil.copytree(data / "val" / "red", tmp_path / "red")
    for link, target in {
        folder / "red": "red",
        tmp_path / "red" / "back": "pictures",
        folder / "up": "",
    }.items():
        link.symlink_to(tmp_path / target)
    assert len(run_json(capsys, "predict", run, folder)) == 10


def test_damaged_pictures_are_named_and_the_others_are_classified(run, data, tmp_path, capsys):
    folder = shutil.copytree(data / "val" / "red", tmp_path / "red")
    (folder / "100.jpg").write_bytes((folder / "100.jpg").read_bytes()[:900])
    (folder / "101.jpg").write_text("text")
    rows, errors = predict_with_errors(capsys, run, folder, tmp_path / "absent.jpg")
    assert len(rows) == 8
    for error, reason in zip(errors, ("truncated", "not an image", "No such file"), strict=True):
        assert reason in error
    result = run_json(capsys, "evaluate", run, "--data", tmp_path, "--workers", 0)
    assert (result["images"], len(result["skipped_images"])) == (8, 2)


@pytest.mark.parametrize("mode", ["L", "LA", "CMYK", "RGBA", "I;16"])
def test_a_picture_in_another_mode_gives_the_input_of_its_rgb_version(run, tmp_path, mode):
    image = picture("red", 0).convert("RGB" if mode in ("CMYK", "RGBA") else "L")
    other = (
        Image.fromarray(np.asarray(image, np.uint16) * 257)
        if mode == "I;16"
        else image.convert(mode)
    )
    other.save(tmp_path / "other.tif")
    transform = lasgd.load_classifier(run)[1]
    with Image.open(tmp_path / "other.tif") as opened:
        assert torch.equal(transform(opened), transform(image.convert("RGB")))


@pytest.mark.parametrize("suffix", ["jpg", "png", "tif"])
def test_a_picture_with_an_exif_orientation_is_upright_in_training_validation_and_prediction(
    tmp_path, suffix
):
    upright, exif = picture("red", 2), Image.Exif()
    exif[ExifTags.Base.Orientation] = 6
    for split in ("train", "val"):
        (tmp_path / split / "red").mkdir(parents=True)
        path = tmp_path / split / "red" / f"0.{suffix}"
        upright.rotate(90).save(
            path, exif=exif, **({"quality": 100, "subsampling": 0} if suffix == "jpg" else {})
        )
    shutil.copytree(tmp_path / "train" / "red", tmp_path / "train" / "rose")
    data, cropped = open_data(str(tmp_path)), open_data(str(tmp_path), augmentation="crop")
    for pixels, _ in (data.train[0], data.val[0], cropped.train[0]):
        assert np.abs(pixels - np.asarray(upright, int)).max() <= 4  # JPEG is lossy
    with Image.open(path) as image:
        assert torch.allclose(data.preprocessing(image), data.preprocessing(upright), atol=0.1)


@pytest.mark.parametrize("suffix", [".jpg", ".png"])
def test_truncated_exif_data_gives_no_warning(run, tmp_path, capsys, recwarn, suffix):
    Image.new("RGB", (20, 20)).save(
        path := tmp_path / f"a{suffix}", exif=b"Exif\0\0II*\0\x08\0\0\0\x05\0abc"
    )
    assert "top" in run_json(capsys, "predict", run, path)[0] and not recwarn.list


def test_damaged_exif_data_is_ignored(run, tmp_path, capsys):
    picture("red", 0).save(tmp_path / "0.png", exif=b"Exif\0\0not a directory")
    assert "class" in run_json(capsys, "predict", run, tmp_path / "0.png")[0]


@pytest.mark.parametrize(
    ("damage", "message"),
    [
        (shutil.rmtree, "not the folder of a finished run"),
        (lambda run: (run / "classifier.json").unlink(), "not the folder of a finished run"),
        (lambda run: (run / "classifier.json").write_text("[]"), "is not the classifier.json"),
        (lambda run: (run / "classifier.json").write_text("[" * 100_000), "not valid JSON"),
        (lambda run: edit(run / "classifier.json", classes=["one"]), "size mismatch"),
        (lambda run: (run / "model.safetensors").write_text("text"), "cannot be loaded"),
        (lambda run: (run / "model.safetensors").unlink(), "not the folder of a finished run"),
    ],
)
def test_a_damaged_run_folder_is_refused(copy, data, capsys, damage, message):
    damage(copy)
    assert message in refused(capsys, "predict", copy, data / "val")


def test_a_run_folder_executes_code_only_if_the_user_repeats_its_import_path(
    copy, data, capsys, monkeypatch
):
    monkeypatch.chdir(copy)
    monkeypatch.setattr(sys, "path", list(sys.path))
    (copy / "foreign_model.py").write_text(
        "from lasgd.lab.recipe.models import CNN4, NORMS\nopen('executed', 'w').close()\n"
        "def net(num_classes): return CNN4(num_classes, 3, NORMS['batch'])"
    )
    edit(copy / "classifier.json", model="foreign_model:net")
    assert "If you trust that code" in refused(capsys, "predict", ".", data / "val")
    assert "If you trust that code" in refused(capsys, "evaluate", ".")
    assert "not with 'cnn4'" in refused(capsys, "evaluate", ".", "--model", "cnn4")
    assert not (copy / "executed").exists()
    result = run_json(capsys, "evaluate", ".", "--model", "foreign_model:net", "--workers", 0)
    assert result["top1"] == read_run(copy).final.top1 and (copy / "executed").exists()
