import numpy as np

from lasgd.lab.recipe.data.augment import AUGMENTATION, SPLIT, derive_seed, permutation


def test_the_order_is_the_same_on_every_machine_and_with_every_numpy():
    assert permutation(10, 1, 0, 0, 0).tolist() == [9, 2, 4, 7, 5, 0, 8, 6, 3, 1]
    assert derive_seed(AUGMENTATION, 0, 0, 0) == 4825892087074085057


def test_keys_beyond_32_bits_are_distinguished():
    assert derive_seed(AUGMENTATION, 0, 0, 1) != derive_seed(AUGMENTATION, 0, 0, 1 + 2**32)


def test_uses_of_the_same_numbers_do_not_share_random_bits():
    assert derive_seed(SPLIT, 1, 2, 3) != derive_seed(AUGMENTATION, 1, 2, 3)


def test_all_permutations_are_about_equally_likely():
    counts = np.zeros((3, 3))
    for key in range(600):
        counts[np.arange(3), permutation(3, key)] += 1
    assert np.abs(counts - 200).max() < 60  # 200 expected, standard deviation 11.5
