"use strict";
// Converts a picture to a model's input, matching gossip/data/images.py pixel for pixel.
// An image is {data, width, height, channels}, row by row, with 1 or 3 channels.

const Picture = {
  DIGIT_SHARE: 20 / 28, DIGIT_CONTRAST: 16, CONTRAST_RATIO: 4,

  /** Returns a model's input for a canvas's RGBA data, inverted if the model expects light digits. */
  input(rgba, {shape: [height, width, channels], fit, is_light_on_dark: isOfDigits}) {
    const {data} = Picture.fitted(Picture.opaque(rgba, channels), width, height, fit);
    return isOfDigits && Picture.isDarkOnLight({data, width, height, channels}) ? data.map((value) => 255 - value) : data;
  },

  /** Transparency becomes white, or black where the drawing would hardly be seen on white. */
  opaque({data, width, height}, channels) {
    const on = (ground) => {
      const result = new Uint8ClampedArray(width * height * channels);
      for (let from = 0, to = 0; from < data.length; from += 4, to += channels) {
        const share = data[from + 3] / 255, rest = ground * (1 - share);
        const r = Math.round(data[from] * share + rest), g = Math.round(data[from + 1] * share + rest), b = Math.round(data[from + 2] * share + rest);
        if (channels === 1) result[to] = (r * 19595 + g * 38470 + b * 7471 + 0x8000) >> 16;
        else [result[to], result[to + 1], result[to + 2]] = [r, g, b];
      }
      return {data: result, width, height, channels};
    };
    const onWhite = on(255);
    if (data.every((value, at) => at % 4 !== 3 || value === 255)) return onWhite;
    const onBlack = on(0);
    return Picture.contrast(onBlack) > Picture.CONTRAST_RATIO * Picture.contrast(onWhite) ? onBlack : onWhite;
  },

  /** The largest standard deviation of any channel. */
  contrast({data, channels}) {
    const spreads = [...Array(channels).keys()].map((channel) => {
      let sum = 0, squares = 0;
      for (let at = channel; at < data.length; at += channels) { sum += data[at]; squares += data[at] ** 2; }
      const count = data.length / channels;
      return Math.sqrt(Math.max(0, squares / count - (sum / count) ** 2));
    });
    return Math.max(...spreads);
  },

  /** The median colour of the border, by channel. */
  ground({data, width, height, channels}) {
    const border = [];
    for (let x = 0; x < width; x++) border.push(x, (height - 1) * width + x);
    for (let y = 0; y < height; y++) border.push(y * width, y * width + width - 1);
    return [...Array(channels).keys()].map((channel) => {
      const values = border.map((at) => data[at * channels + channel]).sort((a, b) => a - b), half = values.length / 2;
      return Math.floor((values[half - 1] + values[half]) / 2);
    });
  },

  isDarkOnLight(image) {
    const ground = Picture.ground(image);
    return image.data.reduce((sum, value, at) => sum + (value - ground[at % image.channels]) ** 3, 0) < 0;
  },

  /** Resizes an image, keeping its aspect ratio. */
  fitted(image, width, height, fit) {
    if (image.width === width && image.height === height) return image;
    if (fit === "crop") {
      const ratio = width / height, isWide = image.width / image.height >= ratio;
      const [w, h] = isWide ? [ratio * image.height, image.height] : [image.width, image.width / ratio];
      const [left, top] = [(image.width - w) / 2, (image.height - h) / 2];
      return Picture.resized(image, width, height, [left, top, left + w, top + h]);
    }
    return (fit === "digit" && image.channels === 1 && Picture.centred(image, width, height)) || Picture.padded(image, width, height);
  },

  padded(image, width, height) {
    const ground = Picture.ground(image), scale = Math.min(width / image.width, height / image.height);
    if (Math.min(image.width, image.height) * scale < 1) { // a thin line stays one pixel wide
      image = Picture.resized(image, ...[image.width, image.height].map((side) => Math.max(1, Picture.round(side * scale))));
    }
    const isWide = image.width / image.height > width / height;
    const [w, h] = isWide ? [width, Picture.round(image.height / image.width * width)] : [Picture.round(image.width / image.height * height), height];
    return Picture.placed(Picture.resized(image, w, h), Picture.round((width - w) / 2), Picture.round((height - h) / 2), width, height, ground);
  },

  /** Centres a drawing by its centre of mass. Returns null if it is empty or touches the border. */
  centred(image, width, height) {
    const [ground] = Picture.ground(image), contrast = image.data.map((value) => Math.abs(value - ground));
    const threshold = Math.max(Picture.DIGIT_CONTRAST, contrast.reduce((a, b) => Math.max(a, b), 0) >> 1);
    const counts = [new Array(image.width).fill(0), new Array(image.height).fill(0)];
    contrast.forEach((value, at) => {
      if (value > threshold) { counts[0][at % image.width]++; counts[1][Math.floor(at / image.width)]++; }
    });
    if (!counts[0].some(Boolean) || counts.some((side) => side[0] || side.at(-1))) return null;
    const spans = counts.map((side) => [side.findIndex(Boolean), side.findLastIndex(Boolean) + 1]);
    const scale = Picture.DIGIT_SHARE * Math.min(width, height) / Math.max(...spans.map(([first, end]) => end - first));
    const small = spans.map(([first, end]) => Math.max(1, Picture.round((end - first) * scale)));
    const total = counts[0].reduce((a, b) => a + b, 0);
    const place = counts.map((side, at) => {
      const middle = side.reduce((sum, count, number) => sum + count * (number + 0.5), 0) / total;
      return Picture.round([width, height][at] / 2 - (middle - spans[at][0]) * scale);
    });
    const box = [spans[0][0], spans[1][0], spans[0][1], spans[1][1]];
    return Picture.placed(Picture.resized(image, ...small, box), ...place, width, height, [ground]);
  },

  /** Pastes an image onto a plain background of the given size. */
  placed(image, left, top, width, height, ground) {
    const {channels} = image, data = new Uint8ClampedArray(width * height * channels).map((_, at) => ground[at % channels]);
    for (let y = 0; y < image.height; y++) for (let x = 0; x < image.width; x++) {
      if (x + left < 0 || x + left >= width || y + top < 0 || y + top >= height) continue;
      for (let channel = 0; channel < channels; channel++) {
        data[((y + top) * width + x + left) * channels + channel] = image.data[(y * image.width + x) * channels + channel];
      }
    }
    return {data, width, height, channels};
  },

  /** Resizes a box of the image with Pillow's Lanczos filter: rows first, rounded, then columns. */
  resized(image, width, height, [left, top, right, bottom] = [0, 0, image.width, image.height]) {
    return Picture.resampleRows(Picture.resampleRows(image, width, left, right), height, top, bottom);
  },

  /** Resamples each row from `first` to `end` to `size` pixels, and transposes the result. */
  resampleRows({data, width, height, channels}, size, first, end) {
    const scale = (end - first) / size, wide = Math.max(1, scale), result = new Uint8ClampedArray(size * height * channels);
    const sinc = (x) => x ? Math.sin(Math.PI * x) / (Math.PI * x) : 1;
    for (let to = 0; to < size; to++) {
      const centre = first + (to + 0.5) * scale;
      const from = Math.max(0, Math.trunc(centre - 3 * wide + 0.5)), until = Math.min(width, Math.trunc(centre + 3 * wide + 0.5));
      const weights = Float64Array.from({length: until - from}, (_, at) => {
        const x = (at + from - centre + 0.5) / wide;
        return Math.abs(x) < 3 ? sinc(x) * sinc(x / 3) : 0;
      });
      const total = weights.reduce((a, b) => a + b, 0);
      for (let y = 0; y < height; y++) for (let channel = 0; channel < channels; channel++) {
        let sum = 0, place = (y * width + from) * channels + channel;
        for (let at = 0; at < weights.length; at++, place += channels) sum += weights[at] * data[place];
        result[(to * height + y) * channels + channel] = Math.floor(sum / total + 0.5);
      }
    }
    return {data: result, width: height, height: size, channels};
  },

  /** Rounds half to even, as Python does. */
  round: (value) => Math.abs(value % 1) === 0.5 ? 2 * Math.round(value / 2) : Math.round(value),

  /** Whether a browser reads these bytes as gossip does: not grey with 16 bits, nor CMYK. */
  isPlain(bytes) {
    if (bytes[0] === 0x89 && bytes[1] === 0x50) return !(bytes[24] === 16 && [0, 4].includes(bytes[25]));
    if (bytes[0] !== 0xff || bytes[1] !== 0xd8) return true;
    for (let at = 2; at + 9 < bytes.length && bytes[at] === 0xff; at += 2 + bytes[at + 2] * 256 + bytes[at + 3]) {
      const isFrame = bytes[at + 1] >= 0xc0 && bytes[at + 1] <= 0xcf && ![0xc4, 0xc8, 0xcc].includes(bytes[at + 1]);
      if (isFrame) return bytes[at + 9] !== 4;
    }
    return true;
  },
};
