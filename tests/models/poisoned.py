"""A script that corrupts one entry of the F(4x4) Winograd transform, and prints the chosen m and the error."""

from gossip.kernels import winograd_transforms

ROWS = [list(row) for row in winograd_transforms._B4]
ROWS[2][1] += 0.001
winograd_transforms.patch4 = winograd_transforms._make_transform(ROWS)

if __name__ == "__main__":
    from gossip.kernels.compiling import link
    from gossip.models import winograd_accuracy

    link()
    print(winograd_accuracy.largest_accurate_m(16, 32, 4), winograd_accuracy.error(4, 16, 32))
