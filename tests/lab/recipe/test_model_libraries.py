"""Pretrained models of Transformers, timm and torchvision are fine-tuned, and then loaded by their
own library.

The tests of timm and torchvision are skipped without them; `make test-all` runs them.
"""

import json
import sys
from types import SimpleNamespace

import pytest
import torch
from pictures import assert_reproduces_run, make_dataset, picture, refused, run_json, train
from safetensors.torch import load_file, save_file

import lasgd
from lasgd.errors import ConfigurationError
from lasgd.lab.recipe.model_libraries import find_model, pretrained_preprocessing
from lasgd.lab.recipe.models import build_model
from lasgd.records.folder.run_info import read_run

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::ResourceWarning"),
]

STATISTICS = {"image_mean": [0.2, 0.5, 0.7], "image_std": [0.1, 0.3, 0.2]}
ENCODER = {
    "hidden_size": 16,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "image_size": 32,
    "patch_size": 8,
}
ARCHITECTURES = {
    "resnet": (
        {"embedding_size": 8, "hidden_sizes": [8, 16], "depths": [1, 1]},
        {
            "image_processor_type": "ConvNextImageProcessor",
            "size": {"shortest_edge": 32},
            "crop_pct": 0.85,
        },
    ),
    "vit": (
        ENCODER | {"intermediate_size": 16},
        {"image_processor_type": "ViTImageProcessor", "size": 32},
    ),
    "dinov2": (
        ENCODER,
        {
            "image_processor_type": "BitImageProcessor",
            "size": {"shortest_edge": 39},
            "crop_size": 32,
        },
    ),
}


@pytest.fixture(scope="module")
def data(tmp_path_factory):
    return make_dataset(tmp_path_factory.mktemp("colors"))


def save_transformers_model(folder, kind="resnet", **processor_changes) -> str:
    import transformers

    options, processor = ARCHITECTURES[kind]
    config = transformers.AutoConfig.for_model(kind, num_labels=3, **options)
    torch.manual_seed(1)
    transformers.AutoModelForImageClassification.from_config(config).save_pretrained(folder)
    (folder / "preprocessor_config.json").write_text(
        json.dumps(processor | STATISTICS | processor_changes)
    )
    return str(folder)


def assert_same_classifier(run, data, capsys, model, transform, classes):
    """Asserts that the library's `model` and `transform` and `lasgd evaluate` all agree with the
    run.
    """
    assert_reproduces_run(run, data, lambda image: model(transform(image)), classes)
    assert run_json(capsys, "evaluate", run, "--workers", 0)["top1"] == read_run(run).final.top1
    ours = lasgd.load_classifier(run)[1]
    for image in (picture("red", seed) for seed in range(5)):
        # rounding in two passes
        assert (ours(image) - transform(image)[0]).abs().max() * min(ours.std) < 2.1 / 255


@pytest.mark.parametrize(
    ("kind", "options"),
    [*((kind, ["--pretrained"]) for kind in ARCHITECTURES), ("resnet", ["--image-size", "24"])],
)
def test_transformers_loads_the_run_folder_and_reproduces_the_run(
    tmp_path, data, capsys, kind, options
):
    import transformers

    run = train(
        tmp_path / "run",
        data,
        "--model",
        save_transformers_model(tmp_path / "source", kind),
        *options,
    )
    assert read_run(run).settings["lr"] == (0.01 if "--pretrained" in options else 0.1)
    (tmp_path / "source").rename(tmp_path / "moved")
    model, report = transformers.AutoModelForImageClassification.from_pretrained(
        run, output_loading_info=True
    )
    assert not any(report.values())
    processor = transformers.AutoImageProcessor.from_pretrained(run)
    assert (list(processor.image_mean) == STATISTICS["image_mean"]) == ("--pretrained" in options)
    assert_same_classifier(
        *(run, data, capsys, lambda inputs: model(inputs).logits),
        *(
            lambda image: processor(image, return_tensors="pt")["pixel_values"],
            model.config.id2label.values(),
        ),
    )


@pytest.mark.parametrize("num_classes", [3, 5])
def test_a_pretrained_model_keeps_its_weights_and_gets_a_new_head_even_of_the_same_size(
    tmp_path, num_classes
):
    model = build_model(
        save_transformers_model(tmp_path), num_classes=num_classes, channels=3, pretrained=True
    )
    state, saved = model.state_dict(), load_file(tmp_path / "model.safetensors")
    changed = {key for key in saved if not torch.equal(state[key], saved[key])}
    assert changed == {"classifier.1.weight", "classifier.1.bias"} and model.training


def test_weights_that_lack_a_part_of_the_backbone_are_refused(tmp_path):
    name, path = save_transformers_model(tmp_path), tmp_path / "model.safetensors"
    save_file(
        {key: value.clone() for key, value in load_file(path).items() if "embedder" not in key},
        path,
    )
    with pytest.raises(ConfigurationError, match=r"weights lack \d+ tensors"):
        build_model(name, num_classes=3, channels=3, pretrained=True)


def test_a_preprocessing_that_would_not_be_reproduced_is_refused(tmp_path):
    with pytest.raises(ConfigurationError, match="preprocessing is not supported"):
        pretrained_preprocessing(save_transformers_model(tmp_path, rescale_factor=1 / 128))


def test_code_that_a_configuration_names_is_not_executed(tmp_path, data, capsys):
    run = train(
        tmp_path / "run",
        data,
        "--model",
        save_transformers_model(tmp_path / "source", "vit"),
        "--pretrained",
    )
    (run / "foreign.py").write_text(f"open({str(tmp_path / 'executed')!r}, 'w').close()")
    config = json.loads((run / "config.json").read_text()) | {
        "auto_map": dict.fromkeys(
            ["AutoConfig", "AutoModelForImageClassification"], "foreign.Model"
        ),
        **dict.fromkeys(
            ["attn_implementation", "_attn_implementation_internal"], "somebody/kernel"
        ),
        **{"attribute_map": {"alias": "_attn_implementation_internal"}, "alias": "somebody/kernel"},
        **{"unknown_key": "somebody/kernel", "return_dict": False},
    }
    (run / "config.json").write_text(json.dumps(config))
    loaded = lasgd.load_classifier(run)[0].config
    assert loaded._attn_implementation == "sdpa" and "somebody" not in str(vars(loaded))
    build_model(str(run), num_classes=3, channels=3, pretrained=True)
    # the configuration of a detector may download that of its backbone
    for model_type in ("foreign", "detr"):
        (run / "config.json").write_text(json.dumps(config | {"model_type": model_type}))
        assert "no image classifier of the type" in refused(capsys, "evaluate", run)
    wrapper = {
        "model_type": "timm_wrapper",
        "architecture": "resnet18",
        "model_args": {"checkpoint_path": "a.pth"},
    }
    for changes in (wrapper, {"model_type": "shieldgemma2", "vision_config": wrapper}):
        (run / "config.json").write_text(json.dumps(config | changes))
        assert "could name further files to load" in refused(capsys, "evaluate", run)
    assert not (tmp_path / "executed").exists()


def test_an_image_size_that_the_architecture_does_not_allow_is_refused_before_any_rank_starts(
    tmp_path, data, capsys
):
    options = ["--model", save_transformers_model(tmp_path / "source", "vit"), "--image-size", "48"]
    assert "cannot process the images" in refused(
        capsys, "train", "--data", data, *options, "--out", tmp_path / "o"
    )
    assert not (tmp_path / "o").exists()


@pytest.mark.parametrize(
    ("model", "message"),
    [
        ("resnet50", "there are no weights for the model 'resnet50'. Choose timm:NAME"),
        ("./absent", "there is no such folder"),
        ("somebody/absent", "Check the name and the network connection"),
        ("timm:resnet18", "pip install timm"),
    ],
)
def test_a_model_that_is_unknown_or_needs_the_network_is_refused_before_any_rank_starts(
    tmp_path, data, capsys, monkeypatch, model, message
):
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    monkeypatch.setitem(sys.modules, "timm", None)
    assert message in refused(
        capsys, "train", "--data", data, "--model", model, "--pretrained", "--out", tmp_path / "o"
    )
    assert not (tmp_path / "o").exists()


def test_a_name_that_the_hub_rejects_is_not_blamed_on_the_network(monkeypatch):
    def download(*_):
        rejection = OSError("404 Client Error")
        rejection.response = SimpleNamespace(status_code=404)
        raise OSError("Please check your connection") from rejection

    monkeypatch.setattr("huggingface_hub.hf_hub_download", download)
    with pytest.raises(ConfigurationError, match="has no such model") as caught:
        find_model("somebody/misspelt")
    assert "connection" not in str(caught.value)


def test_a_model_folder_without_a_slash_gets_a_hint(tmp_path, monkeypatch):
    (tmp_path / "downloaded").mkdir()
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ConfigurationError, match=r"a \./FOLDER"):
        build_model("downloaded", num_classes=3, channels=3, pretrained=True)


@pytest.mark.timeout(600)
@pytest.mark.filterwarnings("ignore")  # those of the Hub's client
def test_a_model_of_the_hub_is_found_by_name_with_its_preprocessing():
    from huggingface_hub import snapshot_download

    try:
        folder = snapshot_download(
            "microsoft/resnet-50", allow_patterns=["*.json", "*.safetensors"], etag_timeout=10
        )
    except Exception as error:  # the client raises its own errors and those of its HTTP library
        pytest.skip(f"microsoft/resnet-50 cannot be downloaded: {error}")
    preprocessing = pretrained_preprocessing("microsoft/resnet-50")
    assert (preprocessing.size, preprocessing.resize, preprocessing.interpolation) == (
        224,
        256,
        "bicubic",
    )
    state = build_model(
        "microsoft/resnet-50", num_classes=3, channels=3, pretrained=True
    ).state_dict()
    saved = load_file(f"{folder}/model.safetensors")
    assert all(
        torch.equal(state[key], value) for key, value in saved.items() if key.startswith("resnet.")
    )


@pytest.mark.parametrize(
    ("crop_mode", "options"), [("center", []), ("squash", ["--image-size", "40"])]
)
def test_timm_loads_the_run_folder_and_reproduces_the_run(
    tmp_path, data, capsys, crop_mode, options
):
    timm = pytest.importorskip("timm")
    (source := tmp_path / "source").mkdir()
    arguments = {"channels": [8, 8, 8, 16]}
    save_file(
        saved := timm.create_model("test_resnet", **arguments).state_dict(),
        source / "model.safetensors",
    )
    defaults = {
        "input_size": [3, 32, 32],
        "crop_pct": 0.85,
        "crop_mode": crop_mode,
        "interpolation": "bicubic",
    }
    defaults |= {
        "mean": [0.2, 0.5, 0.7],
        "std": [0.1, 0.3, 0.2],
        "classifier": "fc",
        "num_classes": 1000,
    }
    config = {"architecture": "test_resnet", "model_args": arguments, "pretrained_cfg": defaults}
    (source / "config.json").write_text(json.dumps(config))
    initial = build_model(str(source), num_classes=1000, channels=3, pretrained=True).state_dict()
    assert {key for key in saved if not torch.equal(saved[key], initial[key])} == {
        "fc.weight",
        "fc.bias",
    }

    run = train(tmp_path / "run", data, "--model", str(source), "--pretrained", *options)
    model = timm.create_model(f"local-dir:{run}", pretrained=True).eval()
    values = timm.data.resolve_model_data_config(model)
    assert (list(values["mean"]), values["crop_mode"]) == (defaults["mean"], crop_mode)
    transform = timm.data.create_transform(**values)
    classes = model.pretrained_cfg["label_names"]
    assert_same_classifier(run, data, capsys, model, lambda image: transform(image)[None], classes)


def test_torchvision_loads_the_weights_and_reproduces_the_run(tmp_path, data, capsys, monkeypatch):
    torchvision = pytest.importorskip("torchvision")
    name, transforms = "shufflenet_v2_x0_5", torchvision.transforms
    saved = torchvision.models.get_model(name).state_dict()
    monkeypatch.setattr("torchvision.models._api.load_state_dict_from_url", lambda *_, **__: saved)
    initial = build_model(
        f"torchvision:{name}", num_classes=3, channels=3, pretrained=True
    ).state_dict()
    assert {key for key in saved if not torch.equal(saved[key], initial[key])} == {
        "fc.weight",
        "fc.bias",
    }

    run = train(
        tmp_path / "run",
        data,
        "--model",
        f"torchvision:{name}",
        "--pretrained",
        "--image-size",
        "56",
    )
    monkeypatch.undo()
    record = json.loads((run / "classifier.json").read_text())
    model = torchvision.models.get_model(name, num_classes=3).eval()
    values = record["preprocessing"]
    model.load_state_dict(load_file(run / "model.safetensors"))
    assert (values["resize"], values["size"], values["interpolation"]) == (64, 56, "bilinear")
    steps = [transforms.Resize(64), transforms.CenterCrop(56), transforms.ToTensor()]
    transform = transforms.Compose([*steps, transforms.Normalize(values["mean"], values["std"])])
    assert_same_classifier(
        run, data, capsys, model, lambda image: transform(image)[None], record["classes"]
    )


@pytest.mark.parametrize("library", ["timm", "torchvision"])
def test_a_misspelt_name_gets_the_nearest_one_and_only_a_registry_is_searched(library):
    pytest.importorskip(library)
    with pytest.raises(ConfigurationError, match=r"is not known.*Did you mean 'resnet18'"):
        find_model(f"{library}:resent18")
    with pytest.raises(ConfigurationError, match="is not known"):
        find_model(f"{library}:list_models")
