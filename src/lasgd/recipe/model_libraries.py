"""Image classifiers from Transformers, timm and torchvision: their weights, preprocessing and configuration files.

No code from a model repository or a folder is executed. The libraries are optional and imported
when they are used.
"""

from __future__ import annotations

import functools
import importlib
import json
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import torch
from PIL import Image
from torch import Tensor, nn

from lasgd.library.common.errors import ConfigurationError, format_error, unknown_name_error
from lasgd.recipe.data.preprocessing import Preprocessing

PreprocessingPair = tuple[Preprocessing, Callable[[Image.Image], Tensor]]
"""A model's preprocessing, and the library's own transform that it must equal."""


class TransformersModel:
    """A model for `AutoModelForImageClassification`, in a Hugging Face repository or a folder."""

    def __init__(self, source: str, config: dict[str, Any]):
        self._library = importlib.import_module("transformers")
        self._source = source
        self._config = config
        auto = importlib.import_module("transformers.models.auto.modeling_auto")
        if config["model_type"] not in auto.MODEL_FOR_IMAGE_CLASSIFICATION_MAPPING_NAMES:
            problem = f"Transformers has no image classifier of the type {config['model_type']!r}"
            raise ConfigurationError(f"model {source!r} cannot be loaded: {problem}.")
        for name in _model_types(config):
            if name == "timm_wrapper" or not name.startswith(config["model_type"]):
                raise ConfigurationError(
                    f"model {source!r} is not supported: it contains a model of the type {name!r}, "
                    "whose configuration could name further files to load or download. Pass a "
                    "model of timm as timm:NAME."
                )

    def _configure(self, classes: Sequence[str]) -> Any:
        labels = {
            "id2label": dict(enumerate(classes)),
            "label2id": {name: i for i, name in enumerate(classes)},
        }
        changes = {
            "num_labels": len(classes),
            "problem_type": "single_label_classification",
            "dtype": "float32",
        }
        return self._library.AutoConfig.for_model(
            **self._config | labels | changes | {"return_dict": True}
        )

    def build(self, num_classes: int, pretrained: bool) -> nn.Module:
        """Returns the model, whose forward pass returns only the logits."""
        factory = self._library.AutoModelForImageClassification
        logging = self._library.logging
        options = {
            "config": self._configure([str(label) for label in range(num_classes)]),
            "trust_remote_code": False,
        }
        if pretrained:
            logging.set_verbosity_error()  # every rank would report the new head
            logging.disable_progress_bar()
            model, report = factory.from_pretrained(
                self._source,
                dtype=torch.float32,
                ignore_mismatched_sizes=True,
                output_loading_info=True,
                **options,
            )
            absent = [*report["missing_keys"], *(key for key, *_ in report["mismatched_keys"])]
            if absent := sorted(
                key for key in absent if key.startswith(f"{model.base_model_prefix}.")
            ):
                raise ValueError(
                    f"its weights lack {len(absent)} tensors of the architecture, such as "
                    f"{absent[0]}"
                )
        else:
            model = factory.from_config(**options)
        for name, parameter in model.named_parameters():
            # it gets no gradient, which DistributedDataParallel rejects
            if name.endswith("mask_token"):
                parameter.requires_grad_(False)
        # unlike a wrapper, a hook keeps the keys of the state dict
        model.register_forward_hook(_logits)
        return model

    def preprocessing(self) -> PreprocessingPair:
        """Returns the preprocessing of the pretrained weights."""
        processor = self._library.AutoImageProcessor.from_pretrained(
            self._source, trust_remote_code=False
        )
        values = processor.to_dict()
        shorter_side = values["size"].get("shortest_edge")
        size = resize = shorter_side or values["size"]["height"]
        # ConvNeXt's processor, which does not crop from 384 pixels on
        if values.get("crop_pct") and shorter_side:
            resize, shorter_side = (
                (int(size / values["crop_pct"]), size) if size < 384 else (size, None)
            )
        elif values.get("do_center_crop"):
            size = values["crop_size"]["height"]
        mean, std = (
            (values["image_mean"], values["image_std"])
            if values.get("do_normalize")
            else ((0,) * 3, (1,) * 3)
        )
        interpolation: Any = Image.Resampling(values["resample"]).name.lower()
        geometry: dict[str, Any] = {
            "keeps_aspect_ratio": bool(shorter_side),
            "rounds_crop_down": True,
        }
        result = Preprocessing(
            size=size, resize=resize, mean=mean, std=std, interpolation=interpolation, **geometry
        )
        return result, lambda image: processor(image, return_tensors="pt")["pixel_values"][0]

    def files(self, classes: Sequence[str], preprocessing: Preprocessing) -> dict[str, Any]:
        """Returns the JSON files with which `from_pretrained` loads a folder that has a model.safetensors."""
        sides = ["shortest_edge"] if preprocessing.keeps_aspect_ratio else ["height", "width"]
        processor = {
            "image_processor_type": "BitImageProcessor",  # it only resizes, crops and normalizes
            "size": dict.fromkeys(sides, preprocessing.resize),
            "crop_size": dict.fromkeys(["height", "width"], preprocessing.size),
            "resample": Image.Resampling[preprocessing.interpolation.upper()].value,
            "image_mean": preprocessing.mean,
            "image_std": preprocessing.std,
        }
        config = json.loads(self._configure(classes).to_json_string())
        return {"config.json": config, "preprocessor_config.json": processor}


def _model_types(config: dict[str, Any]) -> Iterator[str]:
    """Yields the model types of a Transformers configuration and of those nested in it."""
    for key, value in config.items():
        if isinstance(value, dict):
            yield from _model_types(value)
        elif key == "model_type" and value:
            yield value


def _logits(model: nn.Module, inputs: object, output: Any) -> Tensor:
    return output.logits


class TimmModel:
    """A model for `timm.create_model`.

    Without a `config`, `source` is a name in timm's registry.
    """

    def __init__(self, source: str, config: dict[str, Any] | None = None):
        self._library = importlib.import_module("timm")
        self._source = source
        if config is None:
            if not self._library.is_model(source):
                raise unknown_name_error("timm model", source, self._library.list_models())
            defaults = self._library.get_pretrained_cfg(source)
            config = {
                "architecture": source.partition(".")[0],
                "pretrained_cfg": defaults.to_dict() if defaults else {},
            }
        self._config = config
        self._defaults = config.get("pretrained_cfg", config)

    def build(self, num_classes: int, pretrained: bool) -> nn.Module:
        """Returns the model."""
        return self._library.create_model(
            self._source, pretrained=pretrained, num_classes=num_classes
        )

    def preprocessing(self) -> PreprocessingPair:
        """Returns the preprocessing of the pretrained weights."""
        values = self._library.data.resolve_data_config(pretrained_cfg=self._defaults)
        size = values["input_size"][-1]
        keeps = values["crop_mode"] != "squash"
        shared = {name: values[name] for name in ("mean", "std", "interpolation")}
        result = Preprocessing(
            size=size, resize=int(size / values["crop_pct"]), keeps_aspect_ratio=keeps, **shared
        )
        return result, self._library.data.create_transform(**values)

    def files(self, classes: Sequence[str], preprocessing: Preprocessing) -> dict[str, Any]:
        """Returns the JSON file with which `create_model("local-dir:...")` loads a folder with a model.safetensors."""
        defaults = {
            name: self._defaults.get(name)
            for name in ("first_conv", "classifier", "fixed_input_size")
        }
        defaults |= preprocessing.model_dump(include={"mean", "std", "interpolation"}) | {
            "input_size": [3, preprocessing.size, preprocessing.size],
            # timm rounds size / crop_pct down
            "crop_pct": preprocessing.size / (preprocessing.resize + 1e-6),
            "crop_mode": "center" if preprocessing.keeps_aspect_ratio else "squash",
        }
        config = {
            name: self._config[name]
            for name in ("architecture", "model_args")
            if name in self._config
        }
        return {
            "config.json": config
            | {"num_classes": len(classes), "label_names": classes, "pretrained_cfg": defaults}
        }


class TorchvisionModel:
    """A classifier in torchvision's registry, with its default weights."""

    def __init__(self, name: str):
        self._library = importlib.import_module("torchvision.models")
        self._name = name
        # These two return auxiliary outputs in training.
        known = set(self._library.list_models(self._library)) - {"googlenet", "inception_v3"}
        if name not in known:
            raise unknown_name_error("torchvision model", name, known)

    def build(self, num_classes: int, pretrained: bool) -> nn.Module:
        """Returns the model."""
        model = self._library.get_model(self._name, num_classes=num_classes)
        if pretrained:
            name, head = _find_head(model, num_classes)
            weights = self._library.get_model(
                self._name, weights="DEFAULT", progress=False
            ).state_dict()
            model.load_state_dict(weights | head.state_dict(prefix=f"{name}."))
        return model

    def preprocessing(self) -> PreprocessingPair:
        """Returns the preprocessing of the pretrained weights."""
        own = self._library.get_model_weights(self._name).DEFAULT.transforms()
        shared: dict[str, Any] = {
            "mean": own.mean,
            "std": own.std,
            "interpolation": own.interpolation.value,
        }
        return Preprocessing(size=own.crop_size[0], resize=own.resize_size[0], **shared), own

    def files(self, classes: Sequence[str], preprocessing: Preprocessing) -> dict[str, Any]:
        """Returns no files, because torchvision needs only the state dict."""
        return {}


LibraryModel = TransformersModel | TimmModel | TorchvisionModel


@functools.cache  # a run reads the configuration once, and needs no network when it saves the model
def find_model(name: str) -> LibraryModel:
    """Returns `timm:NAME`, `torchvision:NAME`, or the model in a folder or a Hugging Face repository `OWNER/NAME`."""
    library, _, inner = name.partition(":")
    with loading_errors(name):
        if inner:
            return TimmModel(inner) if library == "timm" else TorchvisionModel(inner)
        if Path(name).is_dir():
            return read_folder(Path(name))
        if name.startswith(("/", ".")) or name.count("/") > 1:
            raise ConfigurationError(f"model {name!r}: there is no such folder")
        config = _read_config(
            Path(importlib.import_module("huggingface_hub").hf_hub_download(name, "config.json"))
        )
        return (
            TransformersModel(name, config)
            if "model_type" in config
            else TimmModel(f"hf-hub:{name}", config)
        )


def read_folder(folder: Path) -> LibraryModel:
    """Returns the Transformers or timm model that the config.json in `folder` describes."""
    config = _read_config(folder / "config.json")
    return (
        TransformersModel(str(folder), config)
        if "model_type" in config
        else TimmModel(f"local-dir:{folder}", config)
    )


def _read_config(path: Path) -> dict[str, Any]:
    """Reads a config.json without the entries that name code, such as attention kernels that would be downloaded.

    Transformers turns every key into an attribute, which may be private or alias another one. So
    values that could name a repository are dropped too, whatever their key.
    """

    def may_name_code(key: str, value: object) -> bool:
        is_special = (
            key in ("auto_map", "attribute_map") or key.startswith("_") or "_implementation" in key
        )
        return is_special or (isinstance(value, str) and "/" in value)

    try:
        return json.loads(
            path.read_bytes(),
            object_pairs_hook=lambda p: dict(i for i in p if not may_name_code(*i)),
        )
    except (FileNotFoundError, ValueError) as error:
        raise ConfigurationError(
            f"{path} cannot be read: {format_error(error)}. Expected the folder of a Transformers "
            "or timm model."
        ) from error


def build_library_model(name: str, num_classes: int, pretrained: bool) -> nn.Module:
    """Returns the model `name` in training mode, with a newly initialized head.

    Raises ConfigurationError.
    """
    with loading_errors(name):
        model = find_model(name).build(num_classes, pretrained)
        if pretrained:  # the libraries keep a head that happens to have the right size
            _find_head(model, num_classes)[1].reset_parameters()
        return model.train()


def pretrained_preprocessing(name: str) -> Preprocessing:
    """Returns the preprocessing of the pretrained model `name`.

    Raises ConfigurationError unless it gives the same result for a test image as the library's own
    transform.
    """
    noise = np.random.default_rng(0).integers(0, 256, (9, 12, 3), dtype=np.uint8)
    image = Image.fromarray(noise).resize((343, 257), Image.Resampling.BICUBIC)
    with loading_errors(name):
        preprocessing, transform = find_model(name).preprocessing()
        ours = preprocessing(image)
        theirs = transform(image)
    if (
        ours.shape != theirs.shape
        or (ours - theirs).abs().mean() * min(preprocessing.std) > 1 / 255
    ):
        raise ConfigurationError(
            f"model {name!r}: its preprocessing is not supported. Expected a resize, a square "
            "center crop and a normalization. Choose another model, such as timm's version of this "
            "one"
        )
    return preprocessing


def _find_head(model: nn.Module, num_classes: int) -> tuple[str, nn.Linear | nn.Conv2d]:
    layers = [
        (name, layer)
        for name, layer in model.named_modules()
        if isinstance(layer, nn.Linear | nn.Conv2d)
    ]
    return [(name, layer) for name, layer in layers if len(layer.weight) == num_classes][-1]


def _http_status(error: BaseException | None) -> int | None:
    """Returns the status of the HTTP response that caused `error`.

    The Hub's client reports some as a lost network.
    """
    if error is None:
        return None
    return getattr(getattr(error, "response", None), "status_code", None) or _http_status(
        error.__cause__
    )


@contextmanager
def loading_errors(name: str) -> Iterator[None]:
    """Converts any error of a library in the block into a ConfigurationError that names the model and a remedy."""
    try:
        yield
    except ConfigurationError:
        raise
    except Exception as error:
        # the libraries raise their own errors and those of their HTTP clients
        problem = format_error(error)[:400].rstrip(".")
        remedy = ""
        if isinstance(error, ModuleNotFoundError):
            package = (error.name or "").partition(".")[0]
            remedy = (
                " Install it: pip install "
                f"{'transformers timm' if package == 'huggingface_hub' else package}"
            )
        elif "torchvision::" in problem:
            remedy = f" Install the torchvision build that matches torch {torch.__version__}."
        elif (status := _http_status(error)) in (401, 403, 404):
            problem = (
                f"the Hugging Face Hub has no such model, or denies access to it (HTTP {status})"
            )
            remedy = " Check the name. For a private or gated model, log in with: hf auth login"
        elif not Path(name).is_dir():
            remedy = (
                " Check the name and the network connection. Without a network, pass a folder with "
                "a downloaded model, or copy the library's cache to this machine."
            )
        raise ConfigurationError(f"model {name!r} cannot be loaded: {problem}.{remedy}") from error
