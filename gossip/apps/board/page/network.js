"use strict";
// Runs a trained model in the browser. Activations are in height, width, channel order, as in gossip/models.

const Network = {
  /** Returns a function from pixels (0 to 255) or backbone features to class probabilities, for a model from the server. */
  open(model) {
    const bytes = Uint8Array.from(atob(model.numbers), (letter) => letter.charCodeAt(0));
    const x = model.bits === 32 ? new Float32Array(bytes.buffer) : Network.fromHalf(new Uint16Array(bytes.buffer));
    return (pixels) => {
      const channels = model.mean.length, white = model.backbone ? 1 : 255, marks = {};
      let values = Float32Array.from(pixels, (value, at) => (value / white - model.mean[at % channels]) / model.std[at % channels]);
      for (const layer of model.layers) values = Network[layer.kind](layer, values, x, marks);
      const maxLogit = Math.max(...values), powers = Array.from(values, (value) => Math.exp(value - maxLogit));
      const total = powers.reduce((a, b) => a + b, 0);
      return powers.map((value) => value / total);
    };
  },

  fromHalf(halves) {
    return Float32Array.from(halves, (half) => {
      const sign = half >> 15 ? -1 : 1, exponent = (half >> 10) & 31, fraction = half & 1023;
      return sign * (exponent ? 2 ** (exponent - 15) * (1 + fraction / 1024) : 2 ** -14 * (fraction / 1024));
    });
  },

  dense({output, at}, values, x) {
    const inputs = values.length;
    return Float32Array.from({length: output[2]}, (_, unit) => {
      let sum = x[at.bias + unit];
      for (let input = 0, from = at.weight + unit * inputs; input < inputs; input++) sum += x[from + input] * values[input];
      return sum;
    });
  },

  conv({input: [rows, columns, channels], output: [height, width, filters], kernel, stride, padding, at}, values, x) {
    const result = new Float32Array(height * width * filters), size = kernel * kernel * channels;
    for (let row = 0; row < height; row++) for (let column = 0; column < width; column++) {
      for (let filter = 0; filter < filters; filter++) {
        let sum = at.bias === undefined ? 0 : x[at.bias + filter];
        for (let down = 0; down < kernel; down++) {
          const r = row * stride + down - padding;
          if (r < 0 || r >= rows) continue;
          const first = Math.max(0, padding - column * stride), end = Math.min(kernel, columns + padding - column * stride);
          let from = (r * columns + column * stride + first - padding) * channels;
          let weight = at.weight + filter * size + (down * kernel + first) * channels;
          for (let left = (end - first) * channels; left > 0; left--) sum += values[from++] * x[weight++];
        }
        result[(row * width + column) * filters + filter] = sum;
      }
    }
    return result;
  },

  pool({input: [, columns, channels], output: [height, width], kernel}, values, start, add, end) {
    const result = new Float32Array(height * width * channels);
    for (let row = 0; row < height; row++) for (let column = 0; column < width; column++) for (let channel = 0; channel < channels; channel++) {
      let value = start;
      for (let down = 0; down < kernel; down++) for (let right = 0; right < kernel; right++) {
        value = add(value, values[((row * kernel + down) * columns + column * kernel + right) * channels + channel]);
      }
      result[(row * width + column) * channels + channel] = end(value);
    }
    return result;
  },

  maxpool: (layer, values) => Network.pool(layer, values, -Infinity, Math.max, (value) => value),
  avgpool: (layer, values) => Network.pool(layer, values, 0, (a, b) => a + b, (value) => value / layer.kernel ** 2),
  relu: (layer, values) => values.map((value) => Math.max(0, value)),

  batchnorm({output, at}, values, x) {
    const channels = output[2];
    return values.map((value, index) => {
      const channel = index % channels;
      return (value - x[at.mean + channel]) / Math.sqrt(Math.max(0, x[at.variance + channel]) + 1e-5) * x[at.weight + channel] + x[at.bias + channel];
    });
  },

  groupnorm({output: [, , channels], parts, at}, values, x) {
    const result = new Float32Array(values.length), width = channels / parts;
    for (let part = 0; part < parts; part++) {
      let sum = 0, squares = 0, count = 0;
      const visitGroup = (visit) => { for (let pixel = 0; pixel < values.length; pixel += channels) for (let channel = part * width; channel < (part + 1) * width; channel++) visit(pixel + channel, channel); };
      visitGroup((index) => { sum += values[index]; count++; });
      const mean = sum / count;
      visitGroup((index) => { squares += (values[index] - mean) ** 2; });
      const scale = 1 / Math.sqrt(squares / count + 1e-5);
      visitGroup((index, channel) => { result[index] = (values[index] - mean) * scale * x[at.weight + channel] + x[at.bias + channel]; });
    }
    return result;
  },

  mark({name}, values, x, marks) {
    marks[name] = values;
    return values;
  },

  /** Adds a skip connection, subsampled by `stride`, to the channels from `padding` on. */
  add({output: [height, width, channels], other: [, columns, skipChannels], stride, padding, name}, values, x, marks) {
    const result = Float32Array.from(values), skip = marks[name];
    for (let row = 0; row < height; row++) for (let column = 0; column < width; column++) for (let channel = 0; channel < skipChannels; channel++) {
      result[(row * width + column) * channels + channel + padding] += skip[(row * stride * columns + column * stride) * skipChannels + channel];
    }
    return result;
  },
};
