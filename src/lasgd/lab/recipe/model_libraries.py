"""Image classifiers from Transformers, timm and torchvision, with their preprocessing.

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

from lasgd.errors import ConfigurationError, format_error, unknown_name_error
from lasgd.lab.recipe.data.preprocessing import Preprocessing

PreprocessingPair = tuple[Preprocessing, Callable[[Image.Image], Tensor]]
"""A model's preprocessing, and the library's own transform, which must give the same result."""

CONVNEXT_UNCROPPED_SIZE = 384  # from this input size on, ConvNeXt's processor does not crop
MAX_ERROR_LENGTH = 400  # characters of a library's error message that are quoted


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
                    "timm model as timm:NAME."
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
            "return_dict": True,
        }
        return self._library.AutoConfig.for_model(**(self._config | labels | changes))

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
            _check_backbone_loaded(model, report)
        else:
            model = factory.from_config(**options)
        for name, parameter in model.named_parameters():
            # The mask token gets no gradient, which DistributedDataParallel rejects.
            if name.endswith("mask_token"):
                parameter.requires_grad_(False)
        # Unlike a wrapper module, a hook keeps the keys of the state dict.
        model.register_forward_hook(_logits)
        return model

    def preprocessing(self) -> PreprocessingPair:
        """Returns the preprocessing of the pretrained weights."""
        processor = self._library.AutoImageProcessor.from_pretrained(
            self._source, trust_remote_code=False
        )
        values = processor.to_dict()
        shorter_side = values["size"].get("shortest_edge")
        keeps_aspect_ratio = bool(shorter_side)
        resize = shorter_side or values["size"]["height"]
        size = resize
        if values.get("crop_pct") and shorter_side:  # ConvNeXt's processor
            if size < CONVNEXT_UNCROPPED_SIZE:
                resize = int(size / values["crop_pct"])
            else:
                keeps_aspect_ratio = False
        elif values.get("do_center_crop"):
            size = values["crop_size"]["height"]

        mean = (0, 0, 0)
        std = (1, 1, 1)
        if values.get("do_normalize"):
            mean = values["image_mean"]
            std = values["image_std"]
        interpolation: Any = Image.Resampling(values["resample"]).name.lower()
        result = Preprocessing(
            size=size,
            resize=resize,
            mean=mean,
            std=std,
            interpolation=interpolation,
            keeps_aspect_ratio=keeps_aspect_ratio,
            rounds_crop_down=True,
        )
        return result, lambda image: processor(image, return_tensors="pt")["pixel_values"][0]

    def files(self, classes: Sequence[str], preprocessing: Preprocessing) -> dict[str, Any]:
        """Returns the JSON files that `from_pretrained` needs besides model.safetensors."""
        sides = ["height", "width"]
        if preprocessing.keeps_aspect_ratio:
            sides = ["shortest_edge"]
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


def _check_backbone_loaded(model: Any, report: dict[str, Any]) -> None:
    """Raises ValueError if `from_pretrained` reports absent weights outside the new head."""
    mismatched = [key for key, *_ in report["mismatched_keys"]]
    prefix = f"{model.base_model_prefix}."
    absent = sorted(key for key in [*report["missing_keys"], *mismatched] if key.startswith(prefix))
    if absent:
        raise ValueError(
            f"its weights lack {len(absent)} tensors of the architecture, such as {absent[0]}"
        )


def _model_types(config: dict[str, Any]) -> Iterator[str]:
    """Yields the model types of a Transformers configuration and of its nested configurations."""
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
            pretrained_cfg = self._library.get_pretrained_cfg(source)
            defaults = pretrained_cfg.to_dict() if pretrained_cfg else {}
            config = {"architecture": source.partition(".")[0], "pretrained_cfg": defaults}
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
        result = Preprocessing(
            size=size,
            resize=int(size / values["crop_pct"]),
            mean=values["mean"],
            std=values["std"],
            interpolation=values["interpolation"],
            keeps_aspect_ratio=values["crop_mode"] != "squash",
        )
        return result, self._library.data.create_transform(**values)

    def files(self, classes: Sequence[str], preprocessing: Preprocessing) -> dict[str, Any]:
        """Returns the JSON file that `create_model("local-dir:...")` needs besides the weights."""
        defaults = {}
        for name in ("first_conv", "classifier", "fixed_input_size"):
            defaults[name] = self._defaults.get(name)
        defaults |= preprocessing.model_dump(include={"mean", "std", "interpolation"})
        defaults["input_size"] = [3, preprocessing.size, preprocessing.size]
        # timm rounds size / crop_pct down, so the quotient must not be just below `resize`.
        defaults["crop_pct"] = preprocessing.size / (preprocessing.resize + 1e-6)
        defaults["crop_mode"] = "center" if preprocessing.keeps_aspect_ratio else "squash"

        config = {}
        for name in ("architecture", "model_args"):
            if name in self._config:
                config[name] = self._config[name]
        config |= {"num_classes": len(classes), "label_names": classes, "pretrained_cfg": defaults}
        return {"config.json": config}


class TorchvisionModel:
    """A classifier in torchvision's registry, with its default weights."""

    def __init__(self, name: str):
        self._library = importlib.import_module("torchvision.models")
        self._name = name
        # These two models return auxiliary outputs in training.
        known = set(self._library.list_models(self._library)) - {"googlenet", "inception_v3"}
        if name not in known:
            raise unknown_name_error("torchvision model", name, known)

    def build(self, num_classes: int, pretrained: bool) -> nn.Module:
        """Returns the model."""
        model = self._library.get_model(self._name, num_classes=num_classes)
        if pretrained:
            name, head = _find_head(model, num_classes)
            # The pretrained model has ImageNet's classes, so everything except its head is copied.
            source = self._library.get_model(self._name, weights="DEFAULT", progress=False)
            model.load_state_dict(source.state_dict() | head.state_dict(prefix=f"{name}."))
        return model

    def preprocessing(self) -> PreprocessingPair:
        """Returns the preprocessing of the pretrained weights."""
        transform = self._library.get_model_weights(self._name).DEFAULT.transforms()
        result = Preprocessing(
            size=transform.crop_size[0],
            resize=transform.resize_size[0],
            mean=transform.mean,
            std=transform.std,
            interpolation=transform.interpolation.value,
        )
        return result, transform

    def files(self, classes: Sequence[str], preprocessing: Preprocessing) -> dict[str, Any]:
        """Returns no files, because torchvision needs only the state dict."""
        return {}


LibraryModel = TransformersModel | TimmModel | TorchvisionModel


@functools.cache  # a run reads the configuration once, and needs no network when it saves the model
def find_model(name: str) -> LibraryModel:
    """Finds `timm:NAME`, `torchvision:NAME`, a folder or a Hugging Face repo `OWNER/NAME`."""
    library, _, inner = name.partition(":")
    with loading_errors(name):
        if inner and library == "timm":
            return TimmModel(inner)
        if inner:
            return TorchvisionModel(inner)
        if Path(name).is_dir():
            return read_folder(Path(name))
        if name.startswith(("/", ".")) or name.count("/") > 1:
            raise ConfigurationError(f"model {name!r}: there is no such folder")
        hub = importlib.import_module("huggingface_hub")
        config = _read_config(Path(hub.hf_hub_download(name, "config.json")))
        if "model_type" in config:
            return TransformersModel(name, config)
        return TimmModel(f"hf-hub:{name}", config)


def read_folder(folder: Path) -> LibraryModel:
    """Returns the Transformers or timm model that the config.json in `folder` describes."""
    config = _read_config(folder / "config.json")
    if "model_type" in config:
        return TransformersModel(str(folder), config)
    return TimmModel(f"local-dir:{folder}", config)


def _read_config(path: Path) -> dict[str, Any]:
    """Reads a config.json without the entries that name code, such as downloadable kernels.

    Transformers turns every key into an attribute, which may be private or an alias of another
    attribute. So values that could name a repository are dropped too, whatever their key.
    """
    try:
        return json.loads(path.read_bytes(), object_pairs_hook=_drop_code_entries)
    except (FileNotFoundError, ValueError) as error:
        raise ConfigurationError(
            f"{path} cannot be read: {format_error(error)}. Expected the folder of a Transformers "
            "or timm model."
        ) from error


def _drop_code_entries(entries: list[tuple[str, Any]]) -> dict[str, Any]:
    return {key: value for key, value in entries if not _may_name_code(key, value)}


def _may_name_code(key: str, value: object) -> bool:
    if key in ("auto_map", "attribute_map") or key.startswith("_") or "_implementation" in key:
        return True
    return isinstance(value, str) and "/" in value


def build_library_model(name: str, num_classes: int, pretrained: bool) -> nn.Module:
    """Returns the model `name` in training mode, with a newly initialized head.

    Raises ConfigurationError.
    """
    with loading_errors(name):
        model = find_model(name).build(num_classes, pretrained)
        if pretrained:  # the libraries keep a head that happens to have the right size
            _, head = _find_head(model, num_classes)
            head.reset_parameters()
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
    # Multiplying by the std undoes the normalization, so the tolerance is one gray level.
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
    """Returns the last linear or convolutional layer with `num_classes` outputs, and its name."""
    candidates = []
    for name, layer in model.named_modules():
        if isinstance(layer, nn.Linear | nn.Conv2d) and len(layer.weight) == num_classes:
            candidates.append((name, layer))
    return candidates[-1]


def _http_status(error: BaseException | None) -> int | None:
    """Returns the status of the HTTP response that caused `error`.

    The Hugging Face Hub's client reports some HTTP errors as a lost network connection.
    """
    while error is not None:
        response = getattr(error, "response", None)
        status = getattr(response, "status_code", None)
        if status:
            return status
        error = error.__cause__
    return None


@contextmanager
def loading_errors(name: str) -> Iterator[None]:
    """Converts any error in the block to a ConfigurationError with the model name and a remedy."""
    try:
        yield
    except ConfigurationError:
        raise
    except Exception as error:
        # The libraries raise their own errors and their HTTP clients' errors.
        problem = format_error(error)[:MAX_ERROR_LENGTH].rstrip(".")
        status = _http_status(error)
        remedy = ""
        if isinstance(error, ModuleNotFoundError):
            package = (error.name or "").partition(".")[0]
            if package == "huggingface_hub":  # without it, the model's library is not known yet
                package = "transformers timm"
            remedy = f" Install it: pip install {package}"
        elif "torchvision::" in problem:
            remedy = f" Install the torchvision build that matches torch {torch.__version__}."
        elif status in (401, 403, 404):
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
